import assert from "node:assert/strict";
import { test } from "node:test";
import { Cancelled, ChildFailed, makeJob, Snooze, StepFailed } from "raftd";

test("a job for a unit test has its options, and records what its handler does", () => {
  const fields = { tube: "mail", id: 7, attempt: 3, priority: 1, group: "g", headers: { a: "b" } };
  Object.assign(fields, { isLastAttempt: true, createdAt: new Date(5), parent: 2 });
  const job = makeJob({ json: { at: new Date(0) }, signal: AbortSignal.abort(), ...fields });
  for (const [name, value] of Object.entries(fields)) assert.deepEqual(job[name], value);
  assert.deepEqual([job.json, job.signal.aborted], [{ at: "1970-01-01T00:00:00.000Z" }, true]);

  job.reportProgress(0.5, "half");
  job.addSuccessor("audit", { json: [1], headers: { c: "d" } });
  const [{ tube, json, headers }] = job.successors;
  assert.deepEqual([tube, json, headers], ["audit", [1], { c: "d" }]);
  assert.deepEqual(job.progress, [{ fraction: 0.5, text: "half" }]);
});

test("a job for a unit test needs only a payload, and rejects what a real job rejects", () => {
  const job = makeJob({ body: "raw" });
  assert.deepEqual([job.text, job.attempt, job.signal.aborted], ["raw", 1, false]);
  assert.deepEqual([job.isLastAttempt, job.parent, job.children], [false, undefined, undefined]);
  assert.throws(() => job.reportProgress("50%"), /must be a number/);
  assert.throws(() => job.addSuccessor("a", { json: 1, copyTo: ["b"] }), /unknown option copyTo/);
});

test("a job for a unit test can be a parent", () => {
  const { children } = makeJob({ json: 1, children: { done: 2, dead: 1 } });
  assert.deepEqual([children.total, children.done, children.expired], [3, 2, 0]);
});

test("a job for a unit test runs its steps, and skips its waits", async () => {
  const job = makeJob({ json: 1 });
  assert.equal(await job.step("now", () => new Date(0)), "1970-01-01T00:00:00.000Z");
  await job.sleep("pause", 86_400_000);
  assert.equal(await job.waitFor("approval", { timeoutMs: 86_400_000 }), undefined);
  assert.equal(await (await job.spawn("pack", "shop.pack", { json: "tea" })).result(), undefined);
  assert.deepEqual([job.spawned[0].tube, job.spawned[0].json], ["shop.pack", "tea"]);
  await assert.rejects(job.waitFor("endless"), /would never end; pass its value/);
  await assert.rejects(job.waitFor("approval"), /is awaited twice/);
});

test("a job for a unit test can have a race, a mailbox and a cancellation", async () => {
  const job = makeJob({ json: 1, stored: { paid: 7, inbox: [1, 2], ship: new Cancelled() } });
  assert.equal(await Promise.race([job.sleep("timer", 1), job.waitFor("paid")]), 7);
  assert.equal(await Promise.race([job.waitFor("never"), job.sleep("timer", 1)]), undefined);
  const receive = () => job.waitFor("inbox", { repeats: true, timeoutMs: 1 });
  assert.deepEqual([await receive(), await receive(), await receive()], [1, 2, undefined]);
  await assert.rejects(job.step("ship", assert.fail), Cancelled);
  await assert.rejects(job.step("notify", assert.fail), Cancelled);
  assert.equal(await job.cleanUp(() => job.step("refund", () => 7)), 7);
});

test("a job for a unit test can have stored values and final failures", async () => {
  const down = new Error("down");
  const stored = { charge: 7, approval: { by: "Ann" }, tea: "label", cake: down, ship: down };
  const job = makeJob({ json: 1, stored });
  const pack = async (item) => (await job.spawn(item, "pack", { json: item })).result();
  assert.equal(await job.step("charge", assert.fail), 7);
  assert.deepEqual([await job.waitFor("approval"), await pack("tea")], [{ by: "Ann" }, "label"]);
  await assert.rejects(pack("cake"), ChildFailed);
  await assert.rejects(
    job.step("ship", assert.fail),
    new StepFailed("ship", "Error: down", "Error"),
  );
});

test("a job for a unit test repeats a step that snoozes, but not endlessly", async () => {
  const job = makeJob({ json: 1 });
  const poll = (snoozes) =>
    job.step("check", () => (snoozes-- > 0 ? new Snooze({ delayMs: 30_000 }) : "merged"));
  const review = (snoozes) => Promise.race([poll(snoozes), job.sleep("deadline", 86_400_000)]);
  assert.deepEqual([await review(3), await review(Infinity)], ["merged", undefined]);
  await assert.rejects(poll(Infinity), Snooze);
});

test("progress is clamped", () => {
  const job = makeJob({ json: 1 });
  for (const fraction of [1.0000000000000002, -1e-17, 0 / 0, 1 / 0]) job.reportProgress(fraction);
  assert.deepEqual(
    job.progress.map(({ fraction }) => fraction),
    [1, 0, 0, 1],
  );
});
