/** Steps, sleeps, signals and children, on a real node. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { setFlagsFromString } from "node:v8";
import { runInNewContext } from "node:vm";
import { Bury, ChildFailed, DeadLetter, NotFound, Retry, Snooze, StepFailed } from "raftd";
import { Cluster, until } from "./cluster.mjs";
import { MemoryCluster } from "./memory-cluster.mjs";
import { startProxy } from "./proxy.mjs";
import { cluster, DAY_MS, POLICY, Scenario } from "./scenario.mjs";

async function order(s, job) {
  await s.step(job, "charge");
  await job.sleep("pause", DAY_MS);
  try {
    if (!(await job.waitFor("approval", { timeoutMs: DAY_MS })))
      return [await s.step(job, "refund")];
    const spawn = (json) => job.spawn(`pack-${json}`, s.childTube, { json });
    const children = await Promise.all(job.json.map(spawn));
    const labels = await Promise.all(children.map((child) => child.result()));
    return [...labels, await s.step(job, "ship")];
  } catch (error) {
    if (!(error instanceof StepFailed || error instanceof ChildFailed)) throw error;
    await s.step(job, "refund");
    return [error.error, await s.step(job, "apologize")];
  }
}

async function startApproved(t, failures) {
  const s = Object.assign(new Scenario(t), { failures });
  await s.start((job) => order(s, job));
  await s.queue.sendSignal(s.id, "approval", { json: { by: "Ann" } });
  await s.queue.sendSignal(s.id, "pause");
  return s;
}

// -- the course of a workflow ---------------------------------------------------------------------

test("a job with many checkpoints stays during short sleeps, until another job waits", async (t) => {
  const s = new Scenario(t);
  let [attempts, turns] = [0, 0];
  await s.start(async (job) => {
    attempts++;
    await Promise.all(Array.from({ length: 100 }, () => job.step("fill", () => 0)));
    while (!(await job.step("poll", () => ++turns && s.count("x")))) await job.sleep("pause", 120);
  });
  await until(() => turns > 3);
  assert.equal(attempts, 1);
  await s.queue.put(s.childTube, { json: "x" });
  await s.end();
  assert.deepEqual([attempts, s.warnings], [2, []]);
});

test("a job waits without a worker, and continues where it stopped", async (t) => {
  const s = new Scenario(t);
  await s.start((job) => order(s, job), { history: true });
  const [, awaits] = await once(s.worker, "suspended");
  const { state, checkpoints, failures } = await s.awaits("deadline:pause");
  assert.deepEqual([awaits, state, checkpoints, failures], ["deadline:pause", "delayed", 2, 0]);
  const [charge, pause] = await Array.fromAsync(s.queue.checkpoints(s.id));
  assert.deepEqual([charge.name, charge.json, charge.sizeBytes], ["step:charge", "CHARGE", 8]);
  assert.equal(pause.json, DAY_MS);

  assert.equal(await s.queue.sendSignal(s.id, "pause"), true);
  await s.awaits("signal:approval");
  assert.equal(await s.queue.sendSignal(s.id, "approval", { json: "Ann" }), true);
  assert.equal(await s.queue.sendSignal(s.id, "approval", { json: "Bob" }), false);
  assert.deepEqual(await s.end(), ["A", "B", "SHIP"]);
  assert.deepEqual(s.effects, ["charge", "a", "b", "ship"]);
  assert.deepEqual([new Set(s.events), s.warnings], [new Set(["suspended", "completed"]), []]);
  assert.deepEqual((await s.names()).slice(-3), ["result:pack-a", "result:pack-b", "step:ship"]);
  assert.equal(await s.queue.sendSignal(s.id, "late", { json: 1 }), false);
});

test("a timeout counts from the first attempt, and stays final", async (t) => {
  const s = new Scenario(t);
  let timeoutMs = 2000;
  await s.start(async (job) => {
    const approval = await job.waitFor("approval", { timeoutMs });
    await job.sleep("pause", Infinity);
    return [approval ?? "timed out"];
  });
  await once(s.worker, "suspended");
  timeoutMs = DAY_MS;
  await s.queue.kickJob(s.id);
  await s.awaits("deadline:pause");
  assert.equal(await s.queue.sendSignal(s.id, "approval", { json: "Ann" }), false);
  await s.queue.sendSignal(s.id, "pause");
  assert.deepEqual(await s.end(), ["timed out"]);
});

for (const timeoutMs of [undefined, 0, DAY_MS]) {
  test(`a signal just before a wait with the timeout ${timeoutMs} is not missed`, async (t) => {
    const s = new Scenario(t);
    await s.start(async (job) => {
      await job.step("send", () => s.queue.sendSignal(job.id, "approval", { json: ["Ann"] }));
      return job.waitFor("approval", { timeoutMs });
    });
    assert.deepEqual(await s.end(), ["Ann"]);
  });
}

test("a signal that a concurrent wait has read is not missed", async (t) => {
  const s = new Scenario(t);
  await s.start(async (job) => {
    const send = (name) => s.queue.sendSignal(job.id, name, { json: name });
    const second = async () => {
      await job.step("send", () => Promise.all([send("a"), send("b")]));
      return job.waitFor("b", { timeoutMs: 0 });
    };
    return Promise.all([job.waitFor("a"), second()]);
  });
  assert.deepEqual(await s.end(), ["a", "b"]);
});

test("a signal with the name of a child wakes its parent only once", async (t) => {
  const s = new Scenario(t);
  await s.start(async (job) => (await job.spawn("pack", "unserved", { json: 1 })).result());
  await once(s.worker, "suspended");
  await Promise.all([once(s.worker, "suspended"), s.queue.sendSignal(s.id, "pack")]);
  await s.worker.stop();
  assert.ok((await s.queue.peek(s.id)).leftMs > DAY_MS);
});

test("signals and checkpoints need a job and valid arguments", async (t) => {
  const queue = cluster.connect(t);
  await assert.rejects(queue.sendSignal(2 ** 40, "approval"), NotFound);
  await assert.rejects(Array.fromAsync(queue.checkpoints(2 ** 40)), NotFound);
  await assert.rejects(queue.sendSignal(1, ""), /1 to 200 characters/);
  await assert.rejects(queue.sendSignal(1, "approval", { by: "Ann" }), /unknown option by/);
});

test("a wait runs neither catch nor finally, and successors are put once", async (t) => {
  const s = new Scenario(t);
  await s.start(async (job) => {
    job.addSuccessor(s.childTube, { json: "notify" });
    try {
      await job.sleep("nap", DAY_MS);
    } catch (error) {
      s.run(error.name);
      await job.cleanUp(() => s.step(job, "refund"));
    } finally {
      await s.step(job, "finally");
    }
  });
  await s.awaits("deadline:nap");
  await s.queue.sendSignal(s.id, "nap");
  await until(() => s.count("notify"));
  assert.deepEqual(s.effects, ["finally", "notify"]);
});

for (const [name, wait] of Object.entries({
  "a signal": (job) => job.waitFor("go"),
  "a child": async (job) => (await job.spawn("a", "unserved", { json: 1 })).result(),
  "a poll": (job) => job.step("a", () => new Snooze({ delayMs: DAY_MS })),
  "a race that it has lost": (job) => job.sleep("a", DAY_MS),
  "its next worker": (job, s) =>
    job.step("a", () => void s.worker.stop()).then(() => job.step("b", assert.fail)),
})) {
  test(`nothing is caught when a branch waits for ${name}`, async (t) => {
    const s = new Scenario(t);
    let hasBegun;
    await s.start((job) => {
      hasBegun = true;
      const branch = wait(job, s).catch((error) => s.run(error.name));
      return name.includes("race") ? Promise.race([branch, job.sleep("timer", 0)]) : branch;
    });
    await until(async () => hasBegun && !(await s.queue.stats(s.tube)).reserved);
    assert.deepEqual([s.effects, s.warnings], [[], []]);
  });
}

test("a suspended handler leaves nothing in memory", async (t) => {
  setFlagsFromString("--expose-gc");
  const [s, collectGarbage, references] = [new Scenario(t), runInNewContext("gc"), []];
  await s.start(async (job) => {
    const local = { value: await s.step(job, "a") };
    references.push(new WeakRef(job), new WeakRef(local));
    await job.sleep("nap", DAY_MS);
    return local;
  });
  await s.awaits("deadline:nap");
  await until(() => collectGarbage() ?? references.every((each) => !each.deref()));
});

test("a trace ends normally at a wait, and continues in a child", async (t) => {
  const ends = [];
  const tracing = {
    inject: (headers) => Object.assign(headers, { trace: "7" }),
    process: (job, run) => run().finally(() => ends.push([job.id === s.id, job.headers.trace])),
  };
  const s = new Scenario(t, { tracing });
  await s.start(async (job) => [await (await job.spawn("a", s.childTube, { json: "a" })).result()]);
  assert.deepEqual(await s.end(), ["A"]);
  assert.deepEqual(ends.flat(), [true, "7", false, "7", true, "7"]);
});

test("a stopping worker hands the job back after the current step", async (t) => {
  const s = new Scenario(t);
  const handler = async (job) => {
    await job.step("a", () => {
      void s.worker.stop();
      return s.run("a");
    });
    return [await s.step(job, "b")];
  };
  await s.start(handler);
  await s.worker.done;
  const { state, failures } = await s.queue.peek(s.id);
  assert.deepEqual([state, failures, s.effects, s.events], ["ready", 0, ["a"], []]);
  s.work(handler);
  assert.deepEqual([await s.end(), s.effects, s.warnings], [["B"], ["a", "b"], []]);
});

test("a step that returns because of its signal is not stored", async (t) => {
  const s = new Scenario(t);
  await s.start((job) => job.step("a", () => s.run("a") && once(job.signal, "abort")));
  await until(() => s.count("a"));
  await s.worker.stop({ graceMs: 0 });
  const { state, failures, checkpoints } = await s.queue.peek(s.id);
  assert.deepEqual([state, failures, checkpoints, s.warnings], ["ready", 0, 0, []]);
});

test("a lost reply repeats neither a step nor a child", async (t) => {
  const [s, proxy] = [new Scenario(t), await startProxy(t, cluster)];
  const cut = new Set();
  proxy.onFrame = () => {
    const [tag, , name] = proxy.operations.at(-1) ?? [];
    if (tag === 32 && !cut.has(name) && cut.add(name)) return "after";
  };
  s.queue = proxy.client;
  await s.start(async (job) => {
    const child = await job.spawn("pack", s.childTube, { json: await s.step(job, "a") });
    return [await child.result()];
  });
  assert.deepEqual([await s.end(), s.effects, cut.size], [["A"], ["a", "A"], 2]);
});

// -- values ---------------------------------------------------------------------------------------

test("a result is the same in each attempt", async (t) => {
  const [s, seen] = [new Scenario(t), []];
  const values = [undefined, null, "", 0, new Date(0), { a: undefined, b: [undefined] }, "👍"[0]];
  await s.start(async (job) => {
    seen.push(await Promise.all(values.map((value, i) => job.step(`👍:${i}`, () => value))));
    if (seen.length === 1) throw new Error("again");
  });
  await s.end();
  const expected = [undefined, null, "", 0, "1970-01-01T00:00:00.000Z", { b: [null] }, "👍"[0]];
  assert.deepEqual([seen, s.warnings], [[expected, expected], []]);
});

test("checkpoints are read in pages", async (t) => {
  const s = new Scenario(t);
  const names = Array.from({ length: 1100 }, (_, number) => `s${number}`);
  await s.start(async (job) => {
    await Promise.all(names.map((name) => s.step(job, name)));
    await job.waitFor("go");
  });
  await s.awaits("signal:go");
  assert.equal((await s.names()).length, 1100);
  await s.queue.sendSignal(s.id, "go");
  await s.end();
  assert.equal(s.effects.length, 1100);
});

test("a step inside a step is a plain call", async (t) => {
  const s = new Scenario(t);
  await s.start(async (job) => {
    await job.step("outer", () => s.step(job, "inner"));
    await job.waitFor("approval");
  });
  await s.awaits("signal:approval");
  assert.deepEqual(await s.names(), ["step:outer"]);
});

// -- failures -------------------------------------------------------------------------------------

test("each step has its own attempts", async (t) => {
  const [s, seen] = [Object.assign(new Scenario(t), { failures: { a: 1, b: 1 } }), []];
  await s.start(async (job) => {
    for (const name of "ab") {
      seen.push(`${job.attempt} ${job.isLastAttempt}`);
      await s.step(job, name);
    }
  });
  await s.end();
  assert.deepEqual(seen, ["1 false", "2 true", "1 false", "2 true", "2 true"]);
  assert.deepEqual(s.events, ["failed", "failed", "completed"]);
});

test("the error and the log of a failed attempt name its step", async (t) => {
  const s = Object.assign(new Scenario(t), { failures: { a: 1 } });
  await s.start((job) => s.step(job, "a"), { backoff: [DAY_MS] });
  s.worker.removeAllListeners("failed");
  await until(() => s.queue.logged.length);
  assert.match(s.queue.logged[0], /failed attempt 1 in step "a": Error: a is down/);
  assert.equal((await s.queue.peek(s.id)).error, 'step "a": Error: a is down');
});

for (const failing of ["ship", "b"]) {
  test(`a handled failure of ${failing} stays final in later attempts and replays`, async (t) => {
    const s = await startApproved(t, { [failing]: 2, apologize: 2 });
    assert.equal(await s.end(), 'step "apologize": Error: apologize is down');
    await s.queue.kick(s.childTube, 1);
    await s.queue.replay(s.id);
    assert.deepEqual(await s.end(), [`Error: ${failing} is down`, "APOLOGIZE"]);
    assert.deepEqual([s.count("refund"), s.count("ship")], [1, failing === "ship" ? 2 : 0]);
  });
}

test("a compensation is retried although the handler throws its StepFailed again", async (t) => {
  const s = Object.assign(new Scenario(t), { failures: { ship: 2, refund: 1 } });
  await s.start((job) =>
    s.step(job, "ship").catch(async (failure) => {
      await Promise.allSettled([s.step(job, "refund")]);
      throw failure;
    }),
  );
  assert.deepEqual([await s.end(), s.count("refund")], ['step "ship": Error: ship is down', 2]);
});

test("a dead job continues at its failed step", async (t) => {
  const s = Object.assign(new Scenario(t), { failures: { b: 1 } });
  await s.start(async (job) => [await s.step(job, "a"), await s.step(job, "b")], {
    maxAttempts: 1,
  });
  const [, error] = await once(s.worker, "dead");
  assert.deepEqual([error.name, error.step, error.kind], ["StepFailed", "b", "Error"]);
  assert.equal(await s.end(), 'step "b": Error: b is down');
  assert.match((await s.queue.peek(s.id)).stack, /^Error: b is down\n.*scenario\.mjs/);
  await s.queue.replay(s.id);
  assert.deepEqual([await s.end(), s.effects.join("")], [["A", "B"], "abb"]);
});

test("DeadLetter in a step is final at once, whether it is thrown or returned", async (t) => {
  const s = new Scenario(t);
  const decline = () => Promise.reject(new DeadLetter("declined"));
  await s.start(async (job) => {
    const { error } = await job.step("card", decline).catch((failure) => failure);
    await job.step("invoice", () => new DeadLetter(`also ${error}`));
  });
  assert.deepEqual(
    [await s.end(), s.events],
    ['step "invoice": also declined', ["failed", "dead"]],
  );
});

test("in the last attempt, Retry is final, but Snooze and Bury are not", async (t) => {
  const s = new Scenario(t);
  const verdicts = [new Snooze({ delayMs: 0 }), new Bury("no"), new Retry("busy", { delayMs: 0 })];
  const handler = (job) =>
    job.step("poll", () => verdicts.shift()).catch((error) => [error instanceof StepFailed]);
  await s.start(handler, { maxAttempts: 1 });
  await once(s.worker, "failed");
  assert.equal((await s.queue.peek(s.id)).error, 'step "poll": no');
  await s.queue.replay(s.id);
  assert.deepEqual(await s.end(), [true]);
});

for (const delays of [
  [0, 50],
  [50, 0],
]) {
  test(`a step that snoozes does not hide the error of another, after ${delays} ms`, async (t) => {
    const s = new Scenario(t);
    await s.start((job) =>
      Promise.all([
        job.step("poll", () => sleep(delays[0], new Snooze({ delayMs: 10 }))),
        job.step("charge", () => sleep(delays[1]).then(() => new DeadLetter(s.run("charge")))),
      ]),
    );
    assert.deepEqual([await s.end(), s.effects], ['step "charge": CHARGE', ["charge"]]);
  });
}

test("a failure that is handled beside a poll is stored", async (t) => {
  const s = new Scenario(t);
  await s.start((job) =>
    Promise.all([
      job.step("poll", () => s.run("poll") && (s.count("poll") > 2 || new Snooze({ delayMs: 0 }))),
      job.step("charge", () => new DeadLetter(s.run("charge"))).catch(() => "declined"),
    ]),
  );
  assert.deepEqual([await s.end(), s.count("charge")], [[true, "declined"], 1]);
});

test("the first of the polls and waits wakes the job", async (t) => {
  const s = new Scenario(t);
  const poll = (job, name, delayMs) => job.step(name, () => s.run(name) && new Snooze({ delayMs }));
  await s.start((job) =>
    Promise.all([poll(job, "slow", DAY_MS), poll(job, "fast", 60_000), job.waitFor("reply")]),
  );
  assert.ok((await s.awaits("signal:reply")).leftMs <= 60_000);
  await s.queue.sendSignal(s.id, "reply", { json: 1 });
  await until(() => s.count("fast") === 2);
});

test("a branch that a wait has cut off continues in another attempt", async (t) => {
  const s = new Scenario(t);
  await s.start((job) =>
    Promise.all([job.waitFor("reply"), sleep(500).then(() => s.step(job, "ask"))]),
  );
  await until(() => s.count("ask"));
  assert.deepEqual(s.warnings, []);
});

test("a branch that is always too late is reported", async (t) => {
  const s = new Scenario(t);
  await s.start((job) =>
    Promise.all([job.waitFor("reply"), once(s.worker, "suspended").then(() => s.step(job, "ask"))]),
  );
  await until(() => s.warnings.length);
  assert.match(s.warnings[0], /"ask" cannot start until the job's wait has ended/);
});

test("the time limit of the last attempt is a final failure of its step", async (t) => {
  const s = new Scenario(t);
  const handler = (job) =>
    job
      .step("hang", () => sleep(DAY_MS, null, { signal: job.signal }))
      .catch(async ({ kind }) => [kind, await s.step(job, "refund")]);
  await s.start(handler, { maxAttempts: 1 }, { timeLimitMs: 1000 });
  assert.deepEqual(await s.end(), ["TimedOut", "REFUND"]);
  assert.deepEqual([s.effects, s.warnings], [["refund"], []]);
});

test("an uncaught failure of a child is not final, and its replay is awaited", async (t) => {
  const s = Object.assign(new Scenario(t), { failures: { pack: 1 } });
  const handler = async (job) => [
    await (await job.spawn("pack", s.childTube, { json: "pack" })).result(),
  ];
  await s.start(handler, { maxAttempts: 1 });
  assert.match(await s.end(), /^ChildFailed: the child "pack", .* as dead: Error: pack is down/);
  await s.queue.pause(s.childTube);
  await s.queue.kick(s.childTube, 1);
  await s.queue.replay(s.id);
  assert.ok((await s.awaits("result:pack")).leftMs <= 5000);
  await s.queue.resume(s.childTube);
  await until(() => s.count("pack") === 2);
  await s.queue.kickJob(s.id);
  assert.deepEqual(await s.end(), ["PACK"]);
});

test("a child that finds no room suspends the job", async (t) => {
  const s = new Scenario(t);
  await s.queue.setPolicy("full", { maxJobs: 1 });
  await s.queue.put("full", { json: 1 });
  await s.start((job) => job.spawn("pack", "full", { json: 2 }));
  assert.ok((await s.awaits("child:pack")).leftMs <= 5000);
  assert.match(s.warnings[0], /waiting for room for the child "pack"/);
});

test("a result that is not JSON names the remedy", async (t) => {
  const s = new Scenario(t);
  await s.queue.setPolicy("text", POLICY);
  s.queue.work("text", () => "label");
  await s.start(async (job) => (await job.spawn("pack", "text", { json: 1 })).result());
  assert.match(await s.end(), /child "pack" is not JSON; its handler must return an object/);
});

// -- concurrency ----------------------------------------------------------------------------------

test("a wait lets concurrent steps finish, and names identify them", async (t) => {
  const s = new Scenario(t);
  await s.start((job) => {
    const branch = async (name, delayMs) =>
      (await s.step(job, `${name}1`, delayMs)) + (await s.step(job, `${name}2`));
    return Promise.all([job.waitFor("approval"), branch("a", 100), branch("b", 0)]);
  });
  await s.awaits("signal:approval");
  assert.deepEqual(s.effects.toSorted(), ["a1", "a2", "b1", "b2"]);
  await s.queue.sendSignal(s.id, "approval", { json: "Ann" });
  assert.deepEqual([await s.end(), s.effects.length], [["Ann", "A1A2", "B1B2"], 4]);
});

test("concurrent waits end at their own times", async (t) => {
  const s = new Scenario(t);
  await s.start((job) => {
    const remind = job.sleep("reminder", 100).then(() => s.step(job, "remind"));
    return Promise.all([job.waitFor("approval", { timeoutMs: DAY_MS }), remind]);
  });
  await until(() => s.count("remind"));
  await s.queue.sendSignal(s.id, "approval", { json: "Ann" });
  assert.deepEqual(await s.end(), ["Ann", "REMIND"]);
});

test("a step that will be retried blocks only its branch", async (t) => {
  const s = Object.assign(new Scenario(t), { failures: { bad: 1 } });
  const handler = (job) => {
    const branch = s.step(job, "slow", 50).then(() => s.step(job, "next"));
    return Promise.all([branch, s.step(job, "bad")]);
  };
  await s.start(handler, { backoff: [DAY_MS] });
  const { error, failures } = await s.awaits("error/1:bad");
  assert.deepEqual([error, failures], ['step "bad": Error: bad is down', 0]);
  assert.deepEqual(s.effects, ["bad", "slow", "next"]);
  await s.queue.kickJob(s.id);
  assert.deepEqual([await s.end(), s.count("slow"), s.warnings], [["NEXT", "BAD"], 1, []]);
});

test("a final failure is handled beside a running step and a wait", async (t) => {
  const s = Object.assign(new Scenario(t), { failures: { bad: 1 } });
  const handler = (job) =>
    Promise.all([job.waitFor("approval"), s.step(job, "bad"), s.step(job, "slow", 50)]).catch(
      async () => [await s.step(job, "refund")],
    );
  await s.start(handler, { maxAttempts: 1 });
  assert.deepEqual(await s.end(), ["REFUND"]);
  assert.deepEqual([s.effects, s.warnings], [["bad", "slow", "refund"], []]);
});

test("allSettled collects the final failures of children and steps", async (t) => {
  const s = Object.assign(new Scenario(t), { failures: { b: 2, y: 2 } });
  await s.start(async (job) => {
    const spawn = (json) =>
      job.spawn(json, s.childTube, { json, delayMs: json === "c" ? DAY_MS : 0 });
    const children = await Promise.all([..."abc"].map(spawn));
    await job.step("cancel", () => s.queue.cancel(children[2].id));
    const ends = await Promise.allSettled(children.map((child) => child.result()));
    ends.push(...(await Promise.allSettled([s.step(job, "x"), s.step(job, "y")])));
    await job.sleep("pause", 1);
    return ends.map(({ value, reason }) => value ?? reason.outcome ?? reason.name);
  });
  assert.deepEqual(await s.end(), ["A", "dead", "cancelled", "X", "StepFailed"]);
  assert.deepEqual([s.count("x"), s.count("y")], [1, 2]);
});

test("steps that fail before they are awaited cause no unhandled rejection", async (t) => {
  const s = Object.assign(new Scenario(t), { failures: { a: 1, b: 1 } });
  await s.start(async (job) => {
    const [a, b] = [s.step(job, "a"), s.step(job, "b")];
    return [await a, await b];
  });
  assert.deepEqual(await s.end(), ["A", "B"]);
});

// -- mistakes -------------------------------------------------------------------------------------

for (const goesOn of [true, false]) {
  test(`a caught error that is not final fails the attempt (goes on: ${goesOn})`, async (t) => {
    const s = Object.assign(new Scenario(t), { failures: { charge: 1 } });
    await s.start(async (job) => {
      await s.step(job, "charge").catch(() => goesOn && s.step(job, "refund"));
    });
    await s.end();
    assert.deepEqual(
      [s.events, s.effects],
      [
        ["failed", "completed"],
        ["charge", "charge"],
      ],
    );
  });
}

test("a random name is reported, and does not retry forever", async (t) => {
  const s = new Scenario(t);
  const handler = (job) => s.step(job, `a${s.effects.length}`).then(assert.fail);
  await s.start(handler, { maxAttempts: 3 });
  await s.end();
  assert.equal(s.effects.length, 3);
  assert.match(s.warnings[0], /has stored "a0", but this attempt did not reach it; names must/);
});

test("a step without await is a mistake", async (t) => {
  const s = new Scenario(t);
  await s.start((job) => void s.step(job, "a"));
  assert.equal(await s.end(), 'the handler has returned without awaiting "a"');
});

test("a put outside of steps is a mistake if the job then waits", async (t) => {
  const s = new Scenario(t);
  await s.start(async (job) => {
    await job.step("inside", () => s.queue.put("inside", { json: 1 }));
    await job.sleep("first", 200);
    await s.queue.put("outside", { json: 1 });
    await job.sleep("second", DAY_MS);
  });
  assert.match(await s.end(), /^the put into outside is outside of steps/);
});

test("the handler of a dead letter cannot use the names of the dead job", async (t) => {
  const s = Object.assign(new Scenario(t), { failures: { b: 1 } });
  const handler = (job) => s.step(job, "notify").then(() => s.step(job, "b"));
  await s.start(handler, { maxAttempts: 1, deadLetter: "letters" });
  const [, error] = await once(s.queue.work("letters", handler).on("failed", Date), "dead");
  assert.match(error.message, /has already used the name "notify" in tube steps-/);
});

const inStep = (call) => (job) => job.step("outer", () => call(job));
const MISTAKES = {
  'the signal "a" is awaited twice': (job) => Promise.all([job.waitFor("a"), job.waitFor("a")]),
  'the mailbox "a" is awaited twice at the same time': async (job) => {
    for (;;) await Promise.race([job.waitFor("a", { repeats: true }), job.sleep("tick", 0)]);
  },
  'the name "a" is used for a sleep and for a signal': (job) =>
    job.sleep("a", 0).then(() => job.waitFor("a")),
  'the signal of "a" is a timeout, which is not stored': (job) =>
    job.waitFor("a", { signal: AbortSignal.timeout(0) }),
  "maxAttempts must be an integer": (job) => job.step("a", Date.now, { maxAttempts: 0 }),
  'step "outer": waitFor("a") is inside a step': inStep((job) => job.waitFor("a")),
  'sleep("a") is inside a step': inStep((job) => sleep(1).then(() => job.sleep("a", 1))),
  'spawn("a") is inside a step': inStep((job) => job.spawn("a", "a", { json: 1 })),
  "addSuccessor() is inside a step": inStep((job) => job.addSuccessor("a", { json: 1 })),
  'the result() of "a" is inside a step': async (job) =>
    job.step("outer", (await job.spawn("a", "a", { json: 1 })).result),
  'step "outer": the value of 1,500,002 bytes is too large': inStep(() => "x".repeat(1.5e6)),
  'step "outer": the value of 9,000,002 bytes is too large': inStep(() => "x".repeat(9e6)),
  'step "outer": the step has run, but its result cannot be stored': inStep(() => new Map()),
  "must be a string of 1 to 200 characters, not 5": (job) => job.sleep(5),
  "must be a string of 1 to 200 characters, not [Function": (job) => job.step(() => 1),
  "must be a number of milliseconds, 0 or greater, not '1h'": (job) => job.sleep("a", "1h"),
  "unknown option timeout;": (job) => job.waitFor("a", { timeout: 1 }),
  "unknown option unique;": (job) => job.spawn("a", "a", { json: 1, unique: "u" }),
  "cannot have another parent": (job) => job.spawn("a", "a", { json: 1, parent: 1 }),
  'step("a") needs a function': (job) => job.step("a", Promise.resolve()),
};

for (const [message, mistake] of Object.entries(MISTAKES)) {
  test(`a mistake makes the job dead, and cannot be handled: ${message}`, async (t) => {
    const s = new Scenario(t);
    await s.start((job) => mistake(job).catch(() => s.step(job, "refund")));
    const error = await s.end();
    assert.ok(error.includes(message), error);
    assert.deepEqual([s.events, s.effects], [["failed", "dead"], []]);
  });
}

test("jobs whose steps exceed the memory limit are postponed, and then finish", async (t) => {
  const small = await Cluster.start({ max_memory_bytes: 4 << 20 });
  const queue = small.connect(t);
  t.after(() => small.stop());
  const ids = await queue.putMany("large", Array(100).fill({ json: 1 }));
  const runs = [];
  queue.work(
    "large",
    async (job) => {
      await job.step("fetch", () => runs.push(job.id) && "x".repeat(50_000));
      await job.waitFor("go");
    },
    { prefetch: 0 },
  );
  await until(() => queue.logged.some((line) => /postponed: .* the memory is full/.test(line)));
  // At the limit, a signal is rejected until its job waits for it.
  const isSent = (id) => queue.sendSignal(id, "go").catch(() => false);
  for (const id of ids) await until(() => isSent(id));
  for (const id of ids) assert.equal((await queue.wait(id)).outcome, "done");
  assert.deepEqual(
    runs.toSorted((a, b) => a - b),
    ids,
  );
});

test("a job that must not start a step is postponed, with the reason", async () => {
  const [FAIL, RELEASE] = [8, 7];
  for (const [delivery, tag] of [
    [{ checkpoints: undefined }, FAIL],
    [{ checkpoints: undefined, isLastAttempt: true }, RELEASE],
    [{ mustPause: true }, FAIL],
  ]) {
    const memory = new MemoryCluster((job) => job.step("a", assert.fail), { delivery });
    await memory.run([], () => memory.lastChange);
    assert.match(memory.warnings[0], /the memory is full/);
    assert.equal(memory.lastChange, tag);
  }
});
