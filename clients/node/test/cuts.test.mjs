import assert from "node:assert/strict";
import { once } from "node:events";
import { after, test } from "node:test";
import { Cluster } from "./cluster.mjs";
import { startProxy } from "./proxy.mjs";

const cluster = await Cluster.start();
after(() => cluster.stop());

/** Put and process two jobs, with one cut. Return false if there were fewer frames. */
async function runWithCut(t, side, position) {
  const proxy = await startProxy(t, cluster);
  const { client } = proxy;
  let frames = 0;
  proxy.onFrame = () => (++frames === position ? side : undefined);

  const tube = `${side}-${position}`;
  const ids = await Promise.all([client.put(tube, { json: 1 }), client.put(tube, { json: 2 })]);
  const runs = [];
  const worker = client.work(tube, (job) => void runs.push([job.id, job.json, job.attempt]));
  const errors = [];
  worker.on("error", (error) => errors.push(error.message));
  let completed = 0;
  await new Promise((resolve) => worker.on("completed", () => ++completed === 2 && resolve()));
  await worker.stop();

  assert.deepEqual(runs, [
    [ids[0], 1, 1],
    [ids[1], 2, 1],
  ]);
  assert.deepEqual(
    errors.filter((message) => !message.startsWith("no node is reachable")),
    [],
  );
  proxy.onFrame = () => undefined;
  assert.equal(await client.stats(tube), undefined); // no job and no subscription is left
  await client.close();
  return frames >= position;
}

for (const side of ["before", "after"]) {
  test(`each job is put, run and deleted once with a cut ${side} any frame`, async (t) => {
    let position = 1;
    while (await runWithCut(t, side, position)) position++;
    assert.ok(position > 16, `only ${position} frames`);
  });
}

test("a cancellation is noticed although its notice was lost", async (t) => {
  const proxy = await startProxy(t, cluster);
  const queue = cluster.connect(t);
  const id = await queue.put("notice", { json: 1, ttrMs: 3_600_000 });
  const job = await new Promise((resolve) =>
    proxy.client.work("notice", (job) => {
      resolve(job);
      return once(job.signal, "abort");
    }),
  );
  proxy.onFrame = () => "before";
  await queue.cancel(id);
  await queue.peek(id);
  proxy.onFrame = () => undefined;
  await queue.wait(id);
  assert.equal(job.signal.reason.reason, "cancelled");
});
