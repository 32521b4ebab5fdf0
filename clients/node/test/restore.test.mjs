import assert from "node:assert/strict";
import { once } from "node:events";
import fs from "node:fs";
import path from "node:path";
import { after, test } from "node:test";
import { OutcomeUnknown, Unreachable } from "raftd";
import { Cluster, until } from "./cluster.mjs";

const cluster = await Cluster.start();
after(() => cluster.stop());

test("a client continues in a cluster that was restored from a backup", async (t) => {
  const queue = cluster.connect(t);
  const id = await queue.put("restored", { json: "hang" });
  const jobs = [];
  queue.work("restored", (job) => jobs.push(job) === 1 && once(job.signal, "abort"));
  await until(() => jobs.length);
  await cluster.raftd("backup jobs.raftd");

  cluster.signal(1, "SIGSTOP");
  const unknown = assert.rejects(queue.put("other", { json: 1 }), OutcomeUnknown);
  const keyed = queue.put("other", { json: 2, idempotencyKey: "k" });
  await new Promise(setImmediate); // both puts are sent
  await cluster.kill(1);
  await assert.rejects(cluster.connect(t, { timeoutMs: 200 }).put("a", { json: 1 }), Unreachable);
  fs.rmSync(path.join(cluster.directory, "data"), { recursive: true });
  await cluster.raftd("restore jobs.raftd --config cluster.yaml --node 1");
  await cluster.startNode(1);

  await unknown;
  assert.equal((await queue.peek(await keyed)).json, 2);
  assert.equal((await queue.wait(id)).outcome, "done");
  assert.equal(jobs[0].signal.reason.reason, "lost");
  const next = await queue.put("restored", { json: "new" });
  assert.ok(Number.isSafeInteger(next) && next > 2 ** 32, `job ${next}`);
  assert.equal((await queue.wait(next)).outcome, "done");
  assert.deepEqual(
    jobs.map((job) => job.id),
    [id, id, next],
  );
  assert.match(queue.logged.join(), /no node is reachable/);
});
