import assert from "node:assert/strict";
import { once } from "node:events";
import { after, test } from "node:test";
import { DeadLetter, NotFound } from "raftd";
import { Cluster } from "./cluster.mjs";

const cluster = await Cluster.start();
after(() => cluster.stop());

test("a parent runs after its children and their successors, and reads their results", async (t) => {
  const queue = cluster.connect(t);
  await queue.setPolicy("parts", { retainMs: 600_000 });
  queue.work("parts", (job) => {
    if (job.json === "invalid") throw new DeadLetter("invalid");
    if (job.json === "first") job.addSuccessor("parts", { json: "second", parent: job.parent });
    return JSON.stringify(job.json);
  });
  const worker = queue.work("whole", (job) => queue.childResults(job.id, { partial: true }));
  const parent = await queue.openParent("whole", { json: 1 });
  const children = await queue.putMany("parts", [{ json: "first" }, { json: "invalid" }], {
    parent,
  });
  await Promise.all(children.map((id) => queue.wait(id)));
  assert.equal((await queue.peek(parent)).state, "delayed");

  const [[job, results]] = await Promise.all([
    once(worker, "completed"),
    queue.closeParent(parent),
  ]);
  assert.deepEqual([job.parent, job.children.total, job.children.dead], [undefined, 3, 1]);
  assert.deepEqual(
    results.map(({ json }) => json),
    ["first", "second"],
  );
});

test("concurrent puts keep their own parents, and results are read in steps", async (t) => {
  const queue = cluster.connect(t);
  await queue.setPolicy("large", { retainMs: 600_000 });
  const parents = await Promise.all([1, 2].map((json) => queue.openParent("open", { json })));
  const put = (parent) => queue.put("large", { json: 1, parent });
  const ids = await Promise.all([...Array(4).fill(parents[0]), parents[1]].map(put));
  queue.work("large", () => "x".repeat(600_000));
  await Promise.all(ids.map((id) => queue.wait(id)));
  const results = await Promise.all(parents.map((id) => queue.childResults(id)));
  assert.deepEqual(
    results.map((each) => each.map(({ id }) => id)),
    [ids.slice(0, 4), ids.slice(4)],
  );
});

test("an open parent can expire or be cancelled, and is then not found", async (t) => {
  const queue = cluster.connect(t);
  const late = await queue.openParent("late", { json: 1, closeWithinMs: 50 });
  assert.equal((await queue.wait(late)).outcome, "expired");
  const parent = await queue.openParent("late", { json: 1 });
  await queue.cancel(parent);
  for (const call of [
    () => queue.put("late", { json: 1, parent }),
    () => queue.closeParent(late),
    () => queue.childResults(parent),
  ]) {
    await assert.rejects(
      call,
      (error) => error instanceof NotFound && /parent/.test(error.message),
    );
  }
});

test("a successor takes over the unique key of its job, but not that of another job", async (t) => {
  const queue = cluster.connect(t);
  const first = await queue.put("pages", { json: "own", unique: "own" });
  const worker = queue.work("pages", (job) => {
    job.addSuccessor("pages", { json: "next", unique: job.json, delayMs: 600_000 });
  });
  await queue.wait(first);
  assert.equal(await queue.put("pages", { json: "again", unique: "own" }), first + 1);
  const [[, error]] = await Promise.all([
    once(worker, "failed"),
    queue.put("pages", { json: "own", unique: "other" }),
  ]);
  assert.match(error.message, /another job holds the unique key/);
});
