/** Races, options of steps, mailboxes, lasting keys and cancellations, on a real node. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Cancelled, NotFound, StepFailed, TimedOut } from "raftd";
import { until } from "./cluster.mjs";
import { DAY_MS, Scenario } from "./scenario.mjs";

/** Return a function like that of p-limit. */
function makeLimiter(size) {
  const [waiting, limit] = [[], (run) => new Promise(enter).then(run).finally(leave)];
  const enter = (start) => (limit.active++ < size ? start() : waiting.push(start));
  const leave = () => limit.active-- && waiting.shift()?.();
  return Object.assign(limit, { active: 0 });
}

// -- races ----------------------------------------------------------------------------------------

test("the winner of a race stays the winner", async (t) => {
  const s = new Scenario(t);
  await s.start(async (job) => {
    const isPaid = await Promise.race([job.waitFor("paid"), job.sleep("timer", DAY_MS)]);
    const first = await s.step(job, isPaid ? "ship" : "refund");
    await job.waitFor("end");
    return [first];
  });
  assert.deepEqual((await s.awaits("deadline:timer")).otherAwaits, ["signal:paid"]);
  await s.queue.sendSignal(s.id, "timer");
  await until(() => s.count("refund"));
  await s.queue.sendSignal(s.id, "paid", { json: true });
  await s.queue.sendSignal(s.id, "end");
  assert.deepEqual([await s.end(), s.effects, s.warnings], [["REFUND"], ["refund"], []]);
});

test("a signal whose wait was withdrawn can be raced again", async (t) => {
  const s = new Scenario(t);
  await s.start(async (job) => {
    for (const delayMs of [0, 0, 60_000]) {
      const loser = new AbortController();
      const approval = job.waitFor("approval", { signal: loser.signal });
      const name = await Promise.race([approval, job.sleep("day", delayMs)]);
      loser.abort();
      await job.step("mail", () => s.run(name ?? "remind"));
    }
  });
  await until(() => s.count("remind") === 2);
  assert.equal(await s.queue.sendSignal(s.id, "approval", { json: "ann" }), true);
  await s.end();
  assert.deepEqual([s.effects, s.warnings], [["remind", "remind", "ann"], []]);
});

test("a job that ends with an unread message reports it", async (t) => {
  const s = new Scenario(t);
  await s.start(async (job) => {
    await job.waitFor("inbox", { repeats: true, timeoutMs: 0 });
    await job.step("summary", () =>
      s.queue.sendSignal(job.id, "inbox", { json: 1, repeats: true }),
    );
  });
  await s.end();
  assert.deepEqual(s.warnings, [`job ${s.id}: the job has ended with unread signals: inbox`]);
});

test("a signal wins a race while a step is running", async (t) => {
  const s = new Scenario(t);
  await s.start(async (job) => {
    const slow = job.step("slow", () => s.run("slow") && until(() => s.count("stop")));
    return [await s.step(job, await Promise.race([slow, job.waitFor("command")]))];
  });
  await until(() => s.count("slow"));
  await s.queue.sendSignal(s.id, "command", { json: "stop" });
  assert.deepEqual(await s.end(), ["STOP"]);
});

test("Promise.any skips failures, and makes the job dead if all steps fail", async (t) => {
  const s = Object.assign(new Scenario(t), { failures: { a: 9, c: 9, d: 9 } });
  await s.start(async (job) => {
    s.run(await Promise.any([s.step(job, "a"), s.step(job, "b", 20)]));
    await Promise.any([s.step(job, "c"), s.step(job, "d")]);
  });
  assert.equal(await s.end(), 'step "c": Error: c is down');
  assert.deepEqual([s.count("B") > 0, s.count("c"), s.count("d")], [true, 2, 2]);
});

test("a branch that is awaited later causes no unhandled rejection", async (t) => {
  const s = new Scenario(t);
  await s.start(async (job) => {
    const branch = async (name) => [await job.sleep(name, 200)].length;
    const [a, b] = [branch("a"), branch("b")];
    return [await a, await b];
  });
  assert.deepEqual([await s.end(), s.events.includes("suspended")], [[1, 1], true]);
});

for (const size of [1, 2]) {
  test(`steps free their places in a shared limiter of ${size}`, async (t) => {
    const [s, limit] = [Object.assign(new Scenario(t), { failures: { a: 1 } }), makeLimiter(size)];
    const send = (job, name) => limit(() => s.step(job, name));
    await s.start((job) => Promise.all([..."abcd"].map((name) => send(job, name))));
    assert.deepEqual([await s.end(), s.effects.length, limit.active], [[..."ABCD"], 5, 0]);
  });
}

test("a branch behind a busy limiter continues although another branch waits", async (t) => {
  const [s, limit] = [new Scenario(t), makeLimiter(1)];
  void limit(() => s.awaits("signal:reply").catch(() => {}));
  await s.start((job) => Promise.all([job.waitFor("reply"), limit(() => s.step(job, "ask"))]));
  await until(() => s.count("ask"));
});

// -- repeated names and options -------------------------------------------------------------------

test("a name can repeat, and its values can be read", async (t) => {
  const s = new Scenario(t);
  await s.start(async (job) => {
    const report = (status) => job.step("status", () => status, { keep: true });
    await Promise.all(["new", "paid"].map(report));
    await job.waitFor("go");
    await report("shipped");
  });
  await s.awaits("signal:go");
  const read = (options) => s.queue.read(s.id, "status", options);
  assert.deepEqual(await read(), { values: ["new", "paid"], after: 2, hasEnded: false });
  assert.deepEqual((await read({ after: -1 })).values, ["paid"]);
  assert.deepEqual(await read({ after: 2, timeoutMs: 50 }), {
    values: [],
    after: 2,
    hasEnded: false,
  });
  const next = read({ after: 2, timeoutMs: Infinity });
  await s.queue.sendSignal(s.id, "go");
  assert.deepEqual((await next).values, ["shipped"]);
  await s.end();
  assert.deepEqual(await read(), { values: ["shipped"], after: 3, hasEnded: true });
  await assert.rejects(s.queue.read(2 ** 40, "status"), NotFound);
});

test("the options of a step replace those of the tube", async (t) => {
  const s = Object.assign(new Scenario(t), { failures: { a: 3, b: 9 } });
  const failure = (error) => (error instanceof StepFailed ? error.kind : Promise.reject(error));
  const hang = (job) => s.run("c") && sleep(DAY_MS, null, { signal: job.signal });
  await s.start(async (job) => [
    await job.step("a", () => s.run("a"), { maxAttempts: 4, backoff: { initialMs: 1 } }),
    await job.step("b", () => s.run("b"), { retryOn: () => false }).catch(failure),
    await job.step("c", () => hang(job), { timeLimitMs: 20 }).catch(failure),
  ]);
  assert.deepEqual([await s.end(), s.effects.join("")], [["A", "Error", "TimedOut"], "aaaabcc"]);
  assert.equal(s.events.filter((event) => event === "failed").length, 4);
});

test("a step with one attempt runs at most once, even if its worker stops", async (t) => {
  const s = new Scenario(t);
  const charge = (job) => s.run("charge") && once(job.signal, "abort");
  const handler = (job) => job.step("charge", () => charge(job), { maxAttempts: 1 });
  await s.start(handler);
  await until(() => s.count("charge"));
  await s.worker.stop({ graceMs: 0 });
  s.work(handler);
  assert.match(await s.end(), /^step "charge": Interrupted/);
  assert.equal(s.count("charge"), 1);
});

test("a stopping worker uses no try of a step with several", async (t) => {
  const s = new Scenario(t);
  const run = (job) => s.run("export") && s.count("export") < 3 && once(job.signal, "abort");
  const handler = (job) => job.step("export", () => run(job), { maxAttempts: 2 }).then(() => 7);
  await s.start(handler);
  for (const count of [1, 2]) {
    await until(() => s.count("export") === count);
    await s.worker.stop({ graceMs: 0 });
    s.work(handler);
  }
  assert.equal(await s.end(), 7);
});

// -- mailboxes and lasting keys -------------------------------------------------------------------

test("a mailbox keeps its values for a successor, and a withdrawn wait takes none", async (t) => {
  const s = new Scenario(t);
  const send = (json, key) => s.queue.sendSignal(s.id, "inbox", { json, repeats: true, key });
  const handler = async (job) => {
    const receive = (options) => job.waitFor("inbox", { repeats: true, ...options });
    if (job.json === "next")
      return s.run(`next ${await receive()} ${await receive({ timeoutMs: 0 })}`);
    const loser = new AbortController();
    await Promise.race([receive({ signal: loser.signal }), job.sleep("timer", 0)]);
    loser.abort();
    await job.waitFor("go");
    await s.step(job, await receive());
    job.addSuccessor(s.tube, { json: "next", unique: "cart" });
  };
  await s.start(handler, {}, { unique: "cart" });
  await s.awaits("signal:go");
  for (const json of "aab") assert.equal(await send(json, json), true);
  await s.queue.sendSignal(s.id, "go");
  await until(() => s.effects.length === 2);
  assert.deepEqual(s.effects, ["a", "next b undefined"]);
});

/** Read signals whose names together exceed the limit for a delete. */
async function readManySignals(s, job) {
  const names = Array.from({ length: 900 }, (_, index) => `${index}`.padEnd(200, "€"));
  await job.step("send", () => Promise.all(names.map((name) => s.queue.sendSignal(job.id, name))));
  await Promise.all(names.map((name) => job.waitFor(name)));
}

for (const [name, successor, expected] of [
  ["can end", undefined, /^read$/],
  ["can have a successor", { json: "next" }, /^read$/],
  ["cannot pass on its key", { json: "next", unique: "cart" }, /900 .* use one mailbox/],
]) {
  test(`a job that has read very many signals ${name}`, async (t) => {
    const s = new Scenario(t);
    await s.start(async (job) => {
      await readManySignals(s, job);
      if (successor) job.addSuccessor(s.childTube, successor);
      return JSON.stringify("read");
    });
    await until(() => s.events.length || s.warnings.length);
    assert.deepEqual(s.warnings, []);
    assert.match(await s.end(), expected);
  });
}

test("a lasting key outlasts its job", async (t) => {
  const [s, unique] = [new Scenario(t), { key: "order-7", until: "forgotten" }];
  await s.start(async (job) => [await s.step(job, "charge")], {}, { unique });
  await s.end();
  assert.equal(await s.queue.put(s.tube, { json: 1, unique }), s.id);
  await assert.rejects(s.queue.put("no-policy", { json: 1, unique }), /has no retainMs/);
});

// -- cancellations and children -------------------------------------------------------------------

test("a cancelled job runs only its clean-up, whatever it catches", async (t) => {
  const s = Object.assign(new Scenario(t), { failures: { refund: 1 } });
  await s.start(async (job) => {
    await s.step(job, "charge");
    await job.waitFor("approval").catch(async ({ name }) => {
      await job.cleanUp(async () => {
        await job.sleep("grace", 100);
        await s.step(job, name === "Cancelled" ? "refund" : name);
      });
    });
    job.addSuccessor(s.childTube, { json: "notify" });
    await s.step(job, "ship").catch(() => {});
  });
  await s.awaits("signal:approval");
  await s.queue.cancel(s.id);
  assert.equal((await s.queue.wait(s.id)).outcome, "cancelled");
  await s.worker.stop();
  assert.deepEqual([s.effects, s.warnings], [["charge", "refund", "refund"], []]);
  assert.equal(s.events.includes("completed"), false);
});

test("a cancellation aborts the running step, and the next attempt cleans up", async (t) => {
  const s = new Scenario(t);
  await s.start(async (job) => {
    await s.step(job, "charge");
    await job
      .step("pack", () => s.run("pack") && sleep(DAY_MS, null, { signal: job.signal }))
      .finally(() => job.cleanUp(() => s.step(job, "refund")));
  });
  await until(() => s.count("pack"));
  await s.queue.cancel(s.id);
  assert.equal((await s.queue.wait(s.id)).outcome, "cancelled");
  assert.deepEqual([s.effects, s.warnings], [["charge", "pack", "refund"], []]);
});

for (const [ending, hang] of Object.entries({
  throws: (signal) => sleep(DAY_MS, null, { signal }),
  returns: (signal) => once(signal, "abort"),
})) {
  test(`a job cleans up if its first step ${ending} after a cancellation`, async (t) => {
    const s = new Scenario(t);
    await s.start(async (job) => {
      await job
        .step("hold", () => s.run("hold") && hang(job.signal))
        .catch(() => job.cleanUp(() => s.step(job, "refund")));
      await s.step(job, "ship");
    });
    await until(() => s.count("hold"));
    await s.queue.cancel(s.id);
    assert.equal((await s.queue.wait(s.id)).outcome, "cancelled");
    assert.deepEqual([s.effects, s.warnings], [["hold", "refund"], []]);
  });
}

for (const [name, join] of Object.entries({
  "Promise.all": (branches) => Promise.all(branches),
  "Promise.race": (branches) => Promise.race(branches),
  "Promise.any": (branches) => Promise.any(branches),
  "Promise.allSettled": (branches) => Promise.allSettled(branches),
  "a catch that returns": (branches) => Promise.race(branches.map((each) => each.catch(() => {}))),
})) {
  test(`a cancellation passes ${name}, and each branch finishes its clean-up`, async (t) => {
    const s = new Scenario(t);
    const hold = (job, item, graceMs) =>
      job
        .sleep(item, DAY_MS)
        .finally(() => job.cleanUp(() => job.sleep(`grace-${item}`, graceMs)))
        .finally(() => s.step(job, `use-${item}`))
        .finally(() => job.cleanUp(() => s.step(job, `free-${item}`)));
    await s.start(async (job) => {
      try {
        await join([hold(job, "car", 0), hold(job, "room", 300)]);
        await s.step(job, "ship");
      } catch {
        return await job.cleanUp(() => s.step(job, "refund"));
      }
    });
    await until(() => s.events.includes("suspended"));
    await s.queue.cancel(s.id);
    assert.equal((await s.queue.wait(s.id)).outcome, "cancelled");
    assert.deepEqual([s.effects.sort(), s.warnings], [["free-car", "free-room", "refund"], []]);
  });
}

test("the loser of a race inside a clean-up does not delay the end", async (t) => {
  const s = new Scenario(t);
  await s.start(async (job) => {
    const confirm = () => Promise.race([job.waitFor("confirmed"), job.sleep("timer", 0)]);
    await job.waitFor("approval").finally(() => job.cleanUp(confirm));
  });
  await s.awaits("signal:approval");
  await s.queue.cancel(s.id);
  assert.equal((await s.queue.wait(s.id)).outcome, "cancelled");
});

for (const [ending, onError] of Object.entries({
  throws: (error) => Promise.reject(error),
  returns: (error) => (error instanceof Cancelled ? undefined : Promise.reject(error)),
})) {
  test(`a new step cannot hide the clean-up of a handler that ${ending}`, async (t) => {
    const [s, newSteps] = [new Scenario(t), []];
    const order = async (job) => {
      for (const name of newSteps) await s.step(job, name);
      await s.step(job, "charge");
      await job.waitFor("approval").finally(() => job.cleanUp(() => s.step(job, "refund")));
    };
    await s.start((job) => order(job).catch(onError));
    await s.awaits("signal:approval");
    newSteps.push("audit");
    await s.queue.cancel(s.id);
    assert.match((await s.queue.wait(s.id)).error, /move new steps behind "charge"/);
    newSteps.pop();
    await s.queue.kickJob(s.id);
    assert.equal((await s.queue.wait(s.id)).outcome, "cancelled");
    assert.deepEqual(s.effects, ["charge", "refund"]);
  });
}

test("an error after a clean-up is not retried", async (t) => {
  const s = new Scenario(t);
  await s.start(async (job) => {
    await job.cleanUp(() => s.step(job, "refund"));
    throw new Error("no stock");
  });
  assert.deepEqual([await s.end(), s.events], ["Error: no stock", ["failed", "dead"]]);
});

test("wait returns the result of one child, and its timeout stays final", async (t) => {
  const s = new Scenario(t);
  await s.start(async (job) => {
    const slow = await job.spawn("pack", s.childTube, { json: "slow", delayMs: DAY_MS });
    const fast = await job.spawn("pack", s.childTube, { json: "fast" });
    const first = await Promise.race([slow.wait(), fast.wait()]);
    const late = await slow.wait({ timeoutMs: 100 }).catch((error) => error instanceof TimedOut);
    await job.step("hurry", () => s.queue.kickJob(slow.id));
    return [first, late, await slow.wait()];
  });
  assert.deepEqual([await s.end(), s.warnings], [["FAST", true, "SLOW"], []]);
});
