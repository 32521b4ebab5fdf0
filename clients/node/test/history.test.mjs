import assert from "node:assert/strict";
import { once } from "node:events";
import { after, test } from "node:test";
import { Refused, TimedOut } from "raftd";
import { Cluster } from "./cluster.mjs";

const cluster = await Cluster.start();
after(() => cluster.stop());

const HISTORY = { history: true, retainMs: 600_000 };
const idsOf = async (jobs) => (await Array.fromAsync(jobs)).map(({ id }) => id);

test("a job is found by its ID and its key throughout its life", async (t) => {
  const queue = cluster.connect(t);
  await queue.setPolicy("life", HISTORY);
  const id = await queue.put("life", { json: [7], unique: "order-7", headers: { a: "b" } });
  const waiting = await queue.getUnique("life", "order-7");
  assert.deepEqual([waiting.id, waiting.state, waiting.outcome], [id, "ready", undefined]);
  assert.deepEqual([waiting.startedAt, waiting.finishedAt], [undefined, undefined]);

  const worker = queue.work("life", () => ({ rows: 3 }));
  const [ran] = await once(worker, "completed");
  for (const job of [await queue.getJob(id), await queue.getUnique("life", "order-7")]) {
    assert.deepEqual([job.id, job.state, job.outcome], [id, "finished", "done"]);
    assert.deepEqual([job.json, job.headers, job.result.json], [[7], { a: "b" }, { rows: 3 }]);
    assert.deepEqual([job.createdAt, job.isBodyCut], [ran.createdAt, false]);
    assert.ok(job.createdAt <= job.startedAt && job.startedAt <= job.finishedAt);
    assert.ok(Math.abs(job.finishedAt - Date.now()) < 600_000);
  }
  assert.equal(await queue.peek(id), undefined);
  assert.equal(await queue.peekUnique("life", "order-7"), undefined);

  const long = await queue.put("life", { body: "x".repeat(100_000) });
  await queue.wait(long);
  assert.equal((await queue.getJob(long)).isBodyCut, true);
});

test("a search selects an outcome, and lists the newest jobs first in all steps", async (t) => {
  const queue = cluster.connect(t);
  await queue.setPolicy("many", HISTORY);
  const ids = await queue.putMany("many", Array(300).fill({ json: 1 }));
  const find = (options) => idsOf(queue.findJobs("many", options));
  assert.deepEqual(await find({ newestFirst: true }), ids.toReversed());
  for (const id of ids.toReversed()) void queue.cancel(id);
  await queue.wait(ids[0]);
  assert.deepEqual(await find({ outcome: "cancelled", newestFirst: true }), ids);
  assert.deepEqual(await find({ outcome: "any" }), ids.toReversed());
  assert.deepEqual([await find({ outcome: "done" }), await find()], [[], []]);
  await assert.rejects(find({ outcome: "completed" }), /outcome must be/);
  await assert.rejects(find({ outcome: "done", state: "ready" }), Refused);
});

test("a cancelled job is marked until its worker has stopped, and is then recorded", async (t) => {
  const queue = cluster.connect(t);
  await queue.setPolicy("stops", HISTORY);
  const id = await queue.put("stops", { json: 1 });
  const stop = await new Promise((started) => {
    queue.work("stops", () => new Promise((_, reject) => started(reject)));
  });
  await queue.cancel(id);
  assert.equal((await queue.getJob(id)).isCancelled, true);
  stop();
  await queue.wait(id);
  assert.equal((await queue.getJob(id)).outcome, "cancelled");
});

test("a replay returns a dead job to its tube, unless another job has its key", async (t) => {
  const queue = cluster.connect(t);
  for (const [tube, deadLetter] of [["buries"], ["moves", "moves.dead"]]) {
    await queue.setPolicy(tube, { maxAttempts: 1, deadLetter });
    const put = (unique) => queue.put(tube, { json: 1, unique });
    const worker = queue.work(tube, () => Promise.reject(new Error("broken")));
    const [taken, free] = await Promise.all(["taken", "free"].map(put));
    await Promise.all([taken, free].map((id) => queue.wait(id)));
    await worker.stop();
    const dead = await queue.getJob(free);
    assert.deepEqual([dead.outcome, dead.origin, dead.failuresAtDeath], ["dead", tube, 1]);

    const ready = await put("taken");
    const replayed = await Promise.all([taken, free, ready, 1e9].map((id) => queue.replay(id)));
    assert.deepEqual(replayed, [false, true, false, false]);
    const job = await queue.getJob(free);
    assert.deepEqual([job.tube, job.state, job.failures], [tube, "ready", 0]);
  }
});

test("a pattern finds and erases a customer's jobs, and waits for those that run", async (t) => {
  const queue = cluster.connect(t);
  const headers = { tenant: "17" };
  const [running, waiting] = [
    await queue.put("shop.a", { json: 1, headers }),
    await queue.put("shop.b", { json: 2, headers }),
  ];
  const other = await queue.put("shop.b", { json: 3, headers: { tenant: "18" } });
  assert.deepEqual(await idsOf(queue.findJobs("shop.*", { headers })), [running, waiting]);
  const end = await new Promise((begun) => queue.work("shop.a", () => new Promise(begun)));
  await assert.rejects(queue.erase("shop.*", { headers, timeoutMs: 0 }), TimedOut);
  end("ada@example.com");
  await queue.erase("shop.*", { headers });
  assert.deepEqual(await idsOf(queue.findJobs("shop.*")), [other]);
  await assert.rejects(queue.erase("shop.*", { headers: {} }), Refused);
});

test("an erasure names the parents that stay", async (t) => {
  const queue = cluster.connect(t);
  const headers = { tenant: "17" };
  const parent = await queue.openParent("report", { json: 1 });
  await queue.put("report", { json: 2, headers, parent });
  await assert.rejects(queue.erase("report", { headers }), new RegExp(`ancestors.*: ${parent}$`));
  assert.deepEqual(await idsOf(queue.findJobs("report")), [parent]);
});
