import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { EventEmitter, once } from "node:events";
import { createRequire } from "node:module";
import { after, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Bury, DeadLetter, Retry, Snooze } from "raftd";
import { Cluster, startProgram, until, WAIT_MS } from "./cluster.mjs";

const cluster = await Cluster.start({ session_timeout_ms: 2000 });
after(() => cluster.stop());

const hang = (job) => sleep(3_600_000, null, { signal: job.signal });

/** Start a worker whose jobs wait for their signals, and return it with its first job. */
function startHanging(queue, tube, options) {
  return new Promise((resolve) => {
    const handler = (job) => {
      resolve({ worker, job });
      return hang(job);
    };
    const worker = queue.work(tube, handler, options);
  });
}

test("any returned value completes its job", async (t) => {
  const queue = cluster.connect(t);
  await cluster.setPolicy("returns", { retain_s: 600 });
  const cases = [
    [{ a: 1 }, '{"a":1}'],
    ["text", "text"],
    [Buffer.from("bytes"), "bytes"],
    [undefined, ""],
    [0, "0"],
    ["👍"[0], "\ufffd"],
    ...[new Set(), Symbol(), "x".repeat(1.5e6), "x".repeat(1e7)].map((unstorable) => [
      unstorable,
      undefined,
    ]),
  ];
  queue.work("returns", (job) => cases[job.json][0]);
  for (const [json, [, expected]] of cases.entries()) {
    const end = await queue.wait(await queue.put("returns", { json }));
    assert.deepEqual([end.outcome, end.resultGone ? undefined : end.text], ["done", expected]);
  }
  assert.equal(queue.logged.filter((line) => line.includes("was not stored")).length, 4);
});

test("any thrown value fails only its own job", async (t) => {
  const queue = cluster.connect(t);
  await cluster.setPolicy("throws", { max_attempts: 1 });
  const revoked = Proxy.revocable({}, {});
  revoked.revoke();
  const cases = [
    [new RangeError("outer", { cause: new Error("inner") }), /^RangeError: outer$/, /by: .*inner/],
    [new Error("x".repeat(1e7)), /^Error: x{1017}$/, /worker\.test\.mjs/],
    [new Error(`${"x".repeat(1016)}👍`), /x\ufffd$/],
    [new AggregateError([new Error("a"), "b"]), /^AggregateError \(Error: a; b\)$/, /by: Error: a/],
    [new Error("x", { cause: new AggregateError([new Error("a")]) }), /x$/, /by: Error: a/],
    ["a string", /^a string$/],
    [undefined, /^undefined$/],
    [Object.create(null), /null prototype/],
    [revoked.proxy, /cannot be described/],
  ];
  queue.work("throws", (job) => {
    throw cases[job.json][0];
  });
  for (const [json, [, message, stack = /^/]] of cases.entries()) {
    const id = await queue.put("throws", { json });
    const job = await until(() => queue.peek(id).then((job) => job.failures && job));
    assert.match(job.error, message);
    assert.match(job.stack, stack);
  }
  await until(() => queue.logged.length === cases.length);
});

test("the event failed has the error that was thrown, although it is not native", async (t) => {
  const queue = cluster.connect(t);
  await cluster.setPolicy("foreign", { max_attempts: 1 });
  const likeAxios = Object.assign(Object.create(Error.prototype), { response: { status: 503 } });
  const errors = [new DOMException("late", "TimeoutError"), likeAxios];
  const worker = queue.work("foreign", (job) => Promise.reject(errors[job.json]));
  for (const [json, error] of errors.entries()) {
    const [[, reported]] = await Promise.all([
      once(worker, "failed"),
      queue.put("foreign", { json }),
    ]);
    assert.equal(reported, error);
  }
});

test("verdicts decide what happens to a job", async (t) => {
  const queue = cluster.connect(t);
  await cluster.setPolicy("verdicts", { dead_letter: "dead", backoff: [1] });
  const cases = [
    [new Retry("later", { delayMs: 600_000 }), ["verdicts", "delayed", 1, "later", true]],
    [new Snooze({ delayMs: Infinity }), ["verdicts", "delayed", 0, "", true]],
    [new Bury("never"), ["verdicts", "buried", 0, "never", false]],
    [new DeadLetter("poison"), ["dead", "ready", 0, "poison", false]],
  ];
  const ids = await queue.putMany(
    "verdicts",
    cases.map((_, json) => ({ json })),
  );
  const worker = queue.work("verdicts", (job) => Promise.reject(cases[job.json][0]));
  const failed = [];
  worker.on("failed", (_, error) => failed.push(error.name));
  await until(() => failed.length === 3);
  assert.deepEqual(failed, ["Retry", "Bury", "DeadLetter"]);
  for (const [index, id] of ids.entries()) {
    const { tube, state, failures, error, leftMs } = await queue.peek(id);
    assert.deepEqual([tube, state, failures, error, leftMs > 60_000], cases[index][1]);
  }
});

test("a failed job runs again, and a listener that throws disturbs nothing", async (t) => {
  const queue = cluster.connect(t);
  const worker = queue.work("again", (job) => assert.equal(job.attempt, 3));
  worker.on("failed", () => Promise.reject(new Error("bad listener")));
  await queue.put("again", { json: 1 });
  assert.equal((await once(worker, "completed"))[0].attempt, 3);
  assert.match(queue.logged[1], /bad listener/);
});

test("a worker runs `concurrency` jobs at once, and its tubes take turns", async (t) => {
  const queue = cluster.connect(t);
  for (const tube of ["a", "b"]) await queue.putMany(tube, Array(4).fill({ json: 1 }));
  const tubes = [];
  queue.work(["a", "b"], (job) => tubes.push(job.tube) && hang(job), {
    concurrency: 4,
    prefetch: 2,
  });
  await until(async () => (await queue.stats("b")).reserved === 3);
  assert.deepEqual(tubes, ["a", "b", "a", "b"]);
});

test("large jobs keep flowing beyond the node's limit of unconfirmed bytes", async (t) => {
  const queue = cluster.connect(t);
  const body = Buffer.alloc(600_000);
  await Promise.all(Array.from({ length: 6 }, () => queue.put("large", { body })));
  let started = 0;
  queue.work("large", (job) => ++started && hang(job), { concurrency: 6 });
  await until(() => started === 6);
});

test("a long job is touched, shows its progress, and can be cancelled", async (t) => {
  const queue = cluster.connect(t, { name: "tester" });
  const id = await queue.put("long", { json: 1, ttrMs: 3000 });
  const { job } = await startHanging(queue, "long");
  job.reportProgress(0.5, "half");
  await sleep(3500); // longer than the time to run
  const { progress, worker, failures } = await queue.peek(id);
  assert.deepEqual([progress, worker, failures], [{ fraction: 0.5, text: "half" }, "tester", 0]);
  await queue.cancel(id);
  assert.equal((await queue.wait(id)).outcome, "cancelled");
  assert.equal(job.signal.reason.reason, "cancelled");
});

test("a time limit fails the attempt, and frees the slot of a handler that hangs", async (t) => {
  const queue = cluster.connect(t);
  await cluster.setPolicy("limit", { max_attempts: 1 });
  await queue.put("limit", { json: "hang", timeLimitMs: 100 });
  const next = await queue.put("limit", { json: "return" });
  const worker = queue.work("limit", (job) => job.json === "hang" && new Promise(() => {}));
  const failed = new Promise((resolve) => worker.on("failed", (_, error) => resolve(error)));
  assert.equal((await failed).reason, "timeLimit");
  assert.equal((await queue.wait(next)).outcome, "done");
  assert.match(queue.logged.join(), /ignores its signal/);
});

test("a retry starts only after the handler that has timed out has ended", async (t) => {
  const queue = cluster.connect(t);
  await queue.setPolicy("overlap", { maxAttempts: 2, backoff: [0] });
  const id = await queue.put("overlap", { json: 1, timeLimitMs: 100 });
  const events = [];
  const handler = async () => {
    events.push("begun");
    await sleep(600);
    events.push("ended");
  };
  queue.work("overlap", handler, { concurrency: 2 }).on("failed", () => {});
  assert.equal((await queue.wait(id)).outcome, "dead");
  assert.deepEqual(events, ["begun", "ended", "begun", "ended"]);
  assert.equal((await queue.peek(id)).error, "the time limit of 0.1 s was exceeded");
});

test("a job is not cancelled while its handler can still succeed", async (t) => {
  const queue = cluster.connect(t);
  const [id, next] = await queue.putMany("deaf", [{ json: true }, { json: false }]);
  let finish;
  queue.work("deaf", (job) => job.json && new Promise((resolve) => (finish = resolve)));
  await until(() => finish);
  await queue.cancel(id);
  assert.equal((await queue.wait(next)).outcome, "done");
  finish();
  assert.equal((await queue.wait(id)).outcome, "done");
});

test("a put that is pending when its handler returns must succeed", async (t) => {
  const queue = cluster.connect(t);
  await queue.setPolicy("floats", { maxAttempts: 1 });
  await queue.setPolicy("floats.next", { maxJobs: 1 });
  const ids = await queue.putMany("floats", [{ json: 1 }, { json: 2 }]);
  const handler = () => void queue.put("floats.next", { json: 1 }).catch(() => {});
  queue.work("floats", handler).on("failed", () => {});
  const results = await Promise.all(ids.map((id) => queue.wait(id)));
  assert.deepEqual(
    results.map(({ outcome }) => outcome),
    ["done", "dead"],
  );
});

test("a time limit aborts the signal although the node is silent", async (t) => {
  const queue = cluster.connect(t);
  const id = await queue.put("silent", { json: 1, timeLimitMs: 500 });
  const { job } = await startHanging(queue, "silent");
  cluster.signal(1, "SIGSTOP");
  try {
    await until(() => job.signal.aborted, 10_000);
  } finally {
    cluster.signal(1, "SIGCONT");
  }
  assert.equal(job.signal.reason.reason, "timeLimit");
  assert.match(await until(async () => (await queue.peek(id)).error), /time limit/);
});

test("a prefetched job does not start after its time to live", async (t) => {
  const queue = cluster.connect(t);
  await queue.put("ttl", { json: 1 });
  await startHanging(queue, "ttl", { prefetch: 1 });
  const id = await queue.put("ttl", { json: 2, ttlMs: 300 });
  assert.equal((await queue.wait(id)).outcome, "expired");
});

test("successors wait for room, and are put only if the job completes", async (t) => {
  const queue = cluster.connect(t);
  await cluster.setPolicy("second", { max_jobs: 1 });
  const blocker = await queue.put("second", { json: "blocker" });
  const attempts = [];
  queue.work("first", (job) => {
    attempts.push(job.attempt);
    job.addSuccessor("second", { json: job.attempt });
    if (job.attempt === 1) throw new Error("not yet");
  });
  const id = await queue.put("first", { json: 1 });
  await until(() => attempts.length === 2);
  await assert.rejects(queue.wait(id, { timeoutMs: 200 }), { name: "TimedOut" });
  await queue.cancel(blocker);
  await queue.wait(id);
  assert.deepEqual([(await queue.peek(id + 1)).json, attempts], [2, [1, 2]]);
});

test("a result that is too large does not prevent the successors", async (t) => {
  const queue = cluster.connect(t);
  queue.work("result", (job) => {
    job.addSuccessor("next", { json: 1 });
    return "x".repeat(1.5e6);
  });
  const { outcome } = await queue.wait(await queue.put("result", { json: 1 }));
  assert.deepEqual([outcome, (await queue.stats("next")).ready], ["done", 1]);
});

test("a step without room in the worker's own tube is postponed without a failure", async (t) => {
  const queue = cluster.connect(t);
  await cluster.setPolicy("own", { max_jobs: 2 });
  const id = await queue.put("own", { json: 1 });
  await queue.put("own", { json: 2, delayMs: 600_000 });
  const worker = queue.work("own", (job) => {
    for (const json of [3, 4]) job.addSuccessor("own", { json });
  });
  assert.equal((await once(worker, "failed"))[1].name, "TubeFull");
  assert.equal((await queue.peek(id)).failures, 0);
});

test("stop releases prefetched jobs at once, and running jobs after the grace period", async (t) => {
  const queue = cluster.connect(t);
  const ids = await queue.putMany("stop", [{ json: 1 }, { json: 2 }, { json: 3 }]);
  const { worker, job } = await startHanging(queue, "stop", { prefetch: 2 });
  const stopped = worker.stop({ graceMs: Infinity });
  await until(async () => (await queue.stats("stop")).ready === 2);
  assert.equal(job.signal.aborted, false);
  await Promise.all([worker.stop({ graceMs: 10 }), stopped, worker.done]);
  assert.equal(job.signal.reason.reason, "stopped");
  for (const id of ids) {
    const { state, failures } = await queue.peek(id);
    assert.deepEqual([state, failures], ["ready", 0]);
  }
  assert.deepEqual(queue.logged, []);
});

test("stop waits briefly for aborted handlers, and reports those that still run", async (t) => {
  const queue = cluster.connect(t);
  const events = new EventEmitter();
  const isClean = once(events, "clean");
  const handlers = {
    throws: (job) => hang(job).finally(() => sleep(20).then(() => events.emit("clean"))),
    returns: (job) => once(job.signal, "abort"),
    readsOwnFlag: () => isClean,
    ignores: () => new Promise(() => {}),
  };
  const payloads = Object.keys(handlers).map((json) => ({ json }));
  const ids = await queue.putMany("abort", payloads);
  let started = 0;
  const worker = queue.work("abort", (job) => ++started && handlers[job.json](job), {
    concurrency: 4,
  });
  await until(() => started === 4);
  await Promise.all([worker.stop({ graceMs: 0 }), worker.stop({ graceMs: 0 })]);
  assert.equal(events.listenerCount("clean"), 0, "the cleanup has ended");
  assert.match(queue.logged.join("\n"), new RegExp(`^raftd: job ${ids[3]}: .* still running .*$`));
  const jobs = await Promise.all(ids.map((id) => queue.peek(id)));
  assert.deepEqual(
    jobs.map((job) => job && `${job.state} ${job.failures}`),
    ["ready 0", "ready 0", "ready 0", "ready 0"],
  );
});

test("a crash fails the running job, but neither finished nor prefetched jobs", async (t) => {
  const queue = cluster.connect(t);
  const ids = await queue.putMany("crash", [{ json: 0 }, { json: 1 }, { json: 0 }]);
  const program = startProgram(
    t,
    `import { Client } from "raftd";
     const handler = (job) => { if (job.json) process.kill(process.pid, "SIGKILL"); };
     new Client("${cluster.url}").work("crash", handler, { prefetch: 2 });`,
  );
  assert.equal(await program.status, "SIGKILL");
  await until(async () => (await queue.stats("crash")).reserved === 0);
  const jobs = await Promise.all(ids.map((id) => queue.peek(id)));
  assert.deepEqual(
    jobs.map((job) => job?.failures),
    [undefined, 1, 0],
  );
});

test("handlers that start together and block the event loop keep their jobs", async (t) => {
  const queue = cluster.connect(t);
  const ids = await queue.putMany("blocks", Array(8).fill({ json: 1 }), { ttrMs: 3000 });
  const program = `
    import { Client } from "raftd";
    const block = () => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 500);
    new Client().work("blocks", async (job) => block(await console.log(job.id)), { concurrency: 8 });
  `;
  const worker = startProgram(t, program, { env: { ...process.env, RAFTD_URL: cluster.url } });
  for (const id of ids) assert.equal((await queue.wait(id, { timeoutMs: 30_000 })).outcome, "done");
  assert.deepEqual(worker.output.match(/^\d+$/gm).map(Number), ids);
});

test("a worker that stops during an outage receives no jobs afterwards", async (t) => {
  const queue = cluster.connect(t);
  await queue.stats("late");
  cluster.signal(1, "SIGSTOP");
  try {
    const worker = queue.work("late", () => {}, { concurrency: 4 });
    await sleep(100); // until the subscription has been sent
    await worker.stop();
  } finally {
    cluster.signal(1, "SIGCONT");
  }
  await queue.put("late", { json: 1 });
  await until(async () => (await queue.stats("late")).ready === 1, 10_000);
  assert.equal((await queue.stats("late")).waiting, 0);
});

test("an idle worker does not spin on a runtime that behaves like Bun", async (t) => {
  const program = startProgram(
    t,
    `import timers from "node:timers";
     const { setImmediate } = timers;
     let turns = 0;
     process.versions.bun = "1.5.0";
     timers.setImmediate = (turn) =>
       Object.assign(setImmediate(turn, turns++), { unref() { return this; } });
     const queue = new (await import("raftd")).Client("${cluster.url}");
     queue.work("bun", () => {});
     await queue.wait(await queue.put("bun", { json: 1 }));
     turns = 0;
     await timers.promises.setTimeout(500);
     console.log(turns);
     await queue.close();`,
  );
  assert.equal(await program.status, 0, program.output);
  assert.ok(Number(program.output) < 100, `${program.output} turns`);
});

test("handlers and listeners see only the asynchronous context of their worker", async (t) => {
  const [queue, storage, seen] = [cluster.connect(t), new AsyncLocalStorage(), []];
  await storage.run("a request", () => queue.putMany("context", [{ json: 1 }, { json: 2 }]));
  const handler = () => {
    seen.push(storage.getStore());
    storage.enterWith("a job");
  };
  const worker = storage.run("the worker", () => queue.work("context", handler));
  worker.on("completed", () => seen.push(storage.getStore()));
  await until(() => seen.length === 4);
  assert.deepEqual(seen, Array(4).fill("the worker"));
});

test("a returned verdict counts, and a logger that throws disturbs nothing", async (t) => {
  const warn = t.mock.method(console, "warn", () => {});
  const queue = cluster.connect(t, { logger: { warn: () => assert.fail("no transport") } });
  const id = await queue.put("verdict", { json: 1 });
  queue.work("verdict", () => new Bury("no address"));
  await until(() => warn.mock.callCount());
  assert.equal((await queue.peek(id)).state, "buried");
  assert.throws(() => cluster.connect(t, { logger: console.warn }), /a method warn/);
});

test("a verdict from another copy of the package counts", async (t) => {
  const require = createRequire(import.meta.url);
  delete require.cache[require.resolve("../dist/verdicts.js")];
  const copy = require("../dist/verdicts.js");
  assert.notEqual(copy.Bury, Bury);
  const queue = cluster.connect(t);
  const id = await queue.put("copy", { json: 1 });
  queue.work("copy", () => new copy.Bury("no address"));
  const { outcome, error } = await queue.wait(id);
  assert.deepEqual([outcome, error], ["dead", "no address"]);
});

test("a client can have more workers and tubes than one session", async (t) => {
  const queue = cluster.connect(t, { name: "many" });
  const listTubes = (worker, length) => Array.from({ length }, (_, n) => `many-${worker}-${n}`);
  const sizes = [100, 100, 100, ...Array(37).fill(1)];
  for (const [worker, size] of sizes.entries()) queue.work(listTubes(worker, size), () => {});
  const ids = await Promise.all(sizes.map((_, n) => queue.put(`many-${n}-0`, { json: 1 })));
  for (const id of ids)
    assert.equal((await queue.wait(id, { timeoutMs: WAIT_MS })).outcome, "done");
  const countSessions = async () =>
    (await cluster.http("GET", "workers")).workers.filter(({ name }) => name === "many").length;
  assert.equal(await countSessions(), 3);
  await queue.close();
  assert.deepEqual([await countSessions(), queue.logged], [0, []]);
});

test("a worker can have 500 tubes", async (t) => {
  const queue = cluster.connect(t);
  const tubes = Array.from({ length: 500 }, (_, n) => `wide-${n}`);
  queue.work(tubes, (job) => job.tube);
  const id = await queue.put("wide-499", { json: 1 });
  assert.equal((await queue.wait(id, { timeoutMs: WAIT_MS })).text, "wide-499");
});

test("a worker is ready when it waits for jobs, or has stopped", async (t) => {
  const queue = cluster.connect(t);
  await queue.work("ready", hang).ready;
  assert.equal((await queue.stats("ready")).waiting, 1);
  const stopped = queue.work("ready", hang);
  await Promise.all([stopped.stop(), stopped.ready]);
});

test("the event dead follows the last attempt and DeadLetter, but not Bury", async (t) => {
  const queue = cluster.connect(t);
  await queue.setPolicy("dies", { maxAttempts: 2, backoff: [0] });
  const kinds = { Error, Bury, DeadLetter };
  const worker = queue.work("dies", (job) => {
    return job.json in kinds ? Promise.reject(new kinds[job.json]()) : hang(job);
  });
  const events = [];
  worker.on("failed", (job) => events.push(`${job.json} ${job.isLastAttempt}`));
  worker.on("dead", (job, error) => events.push(`${job.json} is dead: ${error.name}`));
  for (const [json, expected, timeLimitMs] of [
    ["Bury", ["Bury false"]],
    ["DeadLetter", ["DeadLetter false", "DeadLetter is dead: DeadLetter"]],
    ["Error", ["Error false", "Error true", "Error is dead: Error"]],
    ["slow", ["slow false", "slow true", "slow is dead: JobAborted"], 100],
  ]) {
    await queue.put("dies", { json, timeLimitMs });
    await until(() => events.length >= expected.length);
    assert.deepEqual(events.splice(0), expected);
  }
});

test("a last attempt whose successors lack room is postponed, and not dead", async (t) => {
  const queue = cluster.connect(t);
  await queue.setPolicy("postponed", { maxAttempts: 2, backoff: [0] });
  await queue.setPolicy("postponed.next", { maxJobs: 1 });
  await queue.put("postponed.next", { json: 1, delayMs: 1e6 });
  const worker = queue.work(["postponed", "postponed.next"], (job) => {
    if (job.attempt === 1) throw new Error("broken");
    job.addSuccessor("postponed.next", { json: 1 });
  });
  const events = [];
  for (const name of ["failed", "dead"]) worker.on(name, () => events.push(name));
  const id = await queue.put("postponed", { json: 1 });
  await until(() => events.length >= 2);
  assert.deepEqual([events.includes("dead"), (await queue.peek(id)).outcome], [false, undefined]);
});

test("assigning to concurrency takes effect, and lets the running jobs finish", async (t) => {
  const queue = cluster.connect(t);
  await queue.putMany("resized", Array(6).fill({ json: 1 }));
  const running = [];
  const worker = queue.work("resized", () => new Promise((finish) => running.push(finish)));
  await until(() => running.length === 1);
  worker.concurrency = 4;
  await until(() => running.length === 4);

  worker.concurrency = 1;
  for (const finish of running.splice(0, 3)) finish();
  await until(async () => (await queue.stats("resized")).reserved === 1);
  assert.equal(running.length, 1);
  running.pop()();
  await until(() => running.length === 1);
  const { ready, reserved } = await queue.stats("resized");
  assert.deepEqual([ready, reserved, queue.logged], [1, 1, []]);
  assert.throws(() => Object.assign(worker, { concurrency: 0 }), /concurrency must be/);
  await Promise.all([worker.stop(), running.pop()()]);
});
