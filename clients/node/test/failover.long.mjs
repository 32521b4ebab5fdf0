import assert from "node:assert/strict";
import { once } from "node:events";
import { after, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Cluster, until } from "./cluster.mjs";
import { checkFailover, FAULTS } from "./failover.mjs";

const cluster = await Cluster.start({ size: 3, isSecure: true });
after(() => cluster.stop());

test("10,000 jobs run once while the nodes are killed, frozen and drained", (t) =>
  checkFailover(t, cluster, "shop.failover", Object.values(FAULTS), 10_000));

test("a job runs once although its worker's node has no quorum for a while", async (t) => {
  const queue = cluster.connect(t, {}, cluster.urlOf(1));
  const id = await queue.put("shop.outage", { json: 1, ttrMs: 6000 });
  const attempts = [];
  let finish;
  const worker = queue.work("shop.outage", (job) => {
    attempts.push(job.attempt);
    if (finish) return undefined; // a second attempt must fail the test instead of blocking it
    return new Promise((resolve) => {
      finish = resolve;
    });
  });
  await until(() => finish);
  await Promise.all([cluster.kill(2), cluster.kill(3)]);
  await once(worker, "error");
  finish();
  await sleep(5000); // longer than the session timeout
  await Promise.all([cluster.startNode(2), cluster.startNode(3)]);
  assert.deepEqual([(await queue.wait(id)).outcome, attempts], ["done", [1]]);
});
