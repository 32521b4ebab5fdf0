import assert from "node:assert/strict";
import { after, test } from "node:test";
import { Cluster } from "./cluster.mjs";

const cluster = await Cluster.start();
after(() => cluster.stop());

test("a handler that blocks the event loop for 40 seconds keeps its job", async (t) => {
  const queue = cluster.connect(t, { timeoutMs: 10_000 });
  const id = await queue.put("blocked", { json: 1 });
  const attempts = [];
  queue.work("blocked", async (job) => {
    attempts.push(job.attempt);
    const pending = queue.put("other", { json: "before" });
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 40_000);
    await Promise.all([pending, queue.put("other", { json: "after" })]);
  });
  const { outcome, failures } = await queue.wait(id);
  assert.deepEqual([outcome, failures, attempts], ["done", 0, [1]]);
  assert.equal((await queue.stats("other")).ready, 2);
  assert.match(queue.logged.join(), /was not renewed for up to 4\d{4} ms/);
});
