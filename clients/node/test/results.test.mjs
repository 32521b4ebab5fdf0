import assert from "node:assert/strict";
import { once } from "node:events";
import { after, test } from "node:test";
import { inspect } from "node:util";
import { DeadLetter, ResultGone } from "raftd";
import { Cluster, until } from "./cluster.mjs";

const cluster = await Cluster.start({ max_memory_bytes: 1 << 20 });
after(() => cluster.stop());

/** For each cause of a missing result: the policy of the tube, and the value of the handler. */
const CAUSES = {
  "was not retained": [{ retainMs: 0 }, { rows: 1 }],
  "was evicted": [null, "x".repeat(700_000)],
  "was too large": [null, "x".repeat(1.5e6)],
  "could not be converted": [null, { rows: new Set() }],
};

const isGone = (cause) => (error) => error instanceof ResultGone && error.message.includes(cause);
let lastTube = 0;

/** Start a worker on a new tube, and return the name of that tube. */
async function serve(queue, policy, handler) {
  const tube = `results-${++lastTube}`;
  await queue.setPolicy(tube, policy);
  queue.work(tube, handler);
  return tube;
}

/** Wait until the result of a job is missing, and check each way to read it. */
async function assertGone(queue, id, cause) {
  const end = await until(async () => {
    const each = await queue.wait(id);
    return each.resultGone && each;
  });
  assert.deepEqual([end.outcome, { ...end }.id], ["done", id]);
  assert.match(end.error, new RegExp(cause));
  assert.match(inspect(end), /resultGone: true/);
  for (const form of ["body", "text", "json"]) assert.throws(() => end[form], isGone(cause));
}

async function assertBuried(queue, id, cause) {
  const { error } = await queue.wait(id);
  const { state, outcome } = await queue.peek(id);
  assert.deepEqual([state, outcome], ["buried", undefined]);
  assert.match(error, new RegExp(`ResultGone: .*${cause}`));
}

for (const [cause, [policy, value]] of Object.entries(CAUSES)) {
  test(`wait and childResults report a result that ${cause}`, async (t) => {
    const queue = cluster.connect(t);
    const tube = await serve(queue, policy, (job) => {
      if (job.json === "successor") job.addSuccessor("next", { json: 1 });
      return value;
    });
    await assertGone(queue, await queue.put(tube, { json: "successor" }), cause);

    const parents = await serve(queue, null, (job) => queue.childResults(job.id));
    const parent = await queue.openParent(parents, { json: 1 });
    await assertGone(queue, await queue.put(tube, { json: "child", parent }), cause);
    await assert.rejects(queue.childResults(parent), isGone(cause));
    assert.deepEqual(await queue.childResults(parent, { partial: true }), []);
    await queue.closeParent(parent);
    await assertBuried(queue, parent, cause);
  });

  test(`getJob and getUnique invent no value for a result that ${cause}`, async (t) => {
    const queue = cluster.connect(t);
    // A record lasts no longer than the result that its job has stored.
    const hasRecord = !/retained|evicted/.test(cause);
    const history = { history: true, retainMs: 600_000 };
    const tube = await serve(queue, hasRecord ? history : policy, () => value);
    const id = await queue.put(tube, { json: 1, unique: "key" });
    await assertGone(queue, id, cause);
    for (const job of [await queue.getJob(id), await queue.getUnique(tube, "key")]) {
      assert.deepEqual([job?.outcome, job?.result], [hasRecord ? "done" : undefined, undefined]);
    }
  });

  test(`a job is buried if the result of its spawned child ${cause}`, async (t) => {
    const queue = cluster.connect(t);
    const tube = await serve(queue, policy, () => value);
    const parents = await serve(queue, null, async (job) => {
      const child = await job.spawn("part", tube, { json: 1 });
      await job.step("lose", () => assertGone(queue, child.id, cause));
      return child.result();
    });
    await assertBuried(queue, await queue.put(parents, { json: 1 }), cause);
  });
}

test("a result expires, but not before its parent has ended", async (t) => {
  const queue = cluster.connect(t);
  const tube = await serve(queue, { retainMs: 1 }, () => [1]);
  const parent = await queue.openParent("unserved", { json: 1 });
  const child = await queue.put(tube, { json: 1, parent });
  await assertGone(queue, await queue.put(tube, { json: 1 }), "has expired");
  assert.deepEqual((await queue.childResults(parent))[0].json, [1]);
  await queue.cancel(parent);
  await assertGone(queue, child, "has expired");
});

test("a result is kept without a policy, and no result is not a missing one", async (t) => {
  const queue = cluster.connect(t);
  const tube = await serve(queue, null, (job) => job.json);
  const run = async (tube, json) => queue.wait(await queue.put(tube, { json }));
  assert.deepEqual((await run(tube, { rows: 1 })).json, { rows: 1 });
  const { text, resultGone } = await run(tube, null);
  assert.deepEqual([text, resultGone], ["", false]);

  const parents = await serve(queue, null, async (job) => {
    const child = await job.spawn("part", tube, { json: null });
    return typeof (await child.result());
  });
  assert.equal((await run(parents, 1)).text, "undefined");
});

test("a child that has ended without success is an error, unless partial is set", async (t) => {
  const queue = cluster.connect(t);
  const tube = await serve(queue, null, (job) => job.json || new DeadLetter("invalid"));
  for (const [outcome, options] of [
    ["dead", { json: 0 }],
    ["cancelled", { json: 2, delayMs: 600_000 }],
    ["expired", { json: 2, delayMs: 600_000, ttlMs: 1 }],
  ]) {
    const parent = await queue.openParent("unserved", { json: 1 });
    const done = await queue.put(tube, { json: 1, parent });
    const failed = await queue.put(tube, { ...options, parent });
    if (outcome === "cancelled") await queue.cancel(failed);
    await Promise.all([queue.wait(done), queue.wait(failed)]);
    await assert.rejects(queue.childResults(parent), isGone(`${failed} has ended as ${outcome}`));
    const results = await queue.childResults(parent, { partial: true });
    assert.deepEqual(
      results.map(({ json }) => json),
      [1],
    );
  }
});

test("ResultGone in the last attempt of a step buries the job, which is not dead", async (t) => {
  const queue = cluster.connect(t);
  await queue.setPolicy("last", { maxAttempts: 1 });
  const worker = queue.work("last", (job) =>
    job.step("sum", () => Promise.reject(new ResultGone("lost"))),
  );
  let deaths = 0;
  worker.on("dead", () => deaths++);
  const [, id] = await Promise.all([once(worker, "failed"), queue.put("last", { json: 1 })]);
  await assertBuried(queue, id, "lost");
  assert.equal(deaths, 0);
});

test("idempotency keys are protected, so one beyond their share of the memory is rejected", async (t) => {
  const queue = cluster.connect(t);
  const put = (key) => queue.put("keyed", { json: 1, idempotencyKey: `key ${key}` });
  const first = await put("first");
  await assert.rejects(Promise.all(Array.from({ length: 400 }, (_, key) => put(key))), {
    name: "MemoryFull",
    message: /idempotency keys of the last five minutes/,
  });
  assert.equal(await put("first"), first);
});
