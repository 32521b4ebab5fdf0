/** A producer and workers under load, while the nodes of a secure cluster fail in turn. */

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { until } from "./cluster.mjs";

const PRODUCERS = 32;

/** Each fault lasts until `progress` resolves, so the clients must work without the node. */
export const FAULTS = {
  async kill(cluster, node, progress) {
    await cluster.kill(node);
    await progress();
    await cluster.startNode(node);
  },
  async freeze(cluster, node, progress) {
    cluster.signal(node, "SIGSTOP");
    await progress();
    cluster.signal(node, "SIGCONT");
    await until(() => cluster.isReady(node));
  },
  async drain(cluster, node, progress) {
    await cluster.setDraining(node, true);
    await progress();
    await cluster.setDraining(node, false);
  },
};

/** Apply each fault to each node, so that every client and the leader are affected. */
export async function checkFailover(t, cluster, tube, faults, count) {
  const producer = cluster.connect(t);
  const acknowledged = new Map(); // the ID of each number
  const runs = new Map(); // the jobs of each number
  const lost = new Set();
  const workers = [1, 2].map((node) => {
    const handler = (job) => {
      job.signal.onabort = () => lost.add(job.id);
      runs.set(job.json, [...(runs.get(job.json) ?? []), job.id]);
    };
    return cluster
      .connect(t, {}, cluster.urlOf(node))
      .work(tube, handler, { concurrency: 16 })
      .on("error", (error) => t.diagnostic(error.message));
  });

  const perFault = Math.ceil(count / (faults.length * cluster.ids.length));
  let [next, allowed] = [0, 0];
  let isOver = false;
  const produce = async () => {
    while (!isOver) {
      if (next >= allowed) {
        await sleep(5);
        continue;
      }
      const number = next++;
      acknowledged.set(number, await producer.put(tube, { json: number }));
    }
  };
  const producing = Promise.all(Array.from({ length: PRODUCERS }, produce));
  const haveRun = (total) => Promise.race([producing, until(() => runs.size >= total)]);
  try {
    for (const fault of faults) {
      for (const node of cluster.ids) {
        allowed += perFault;
        await haveRun(allowed - 0.9 * perFault); // so that the fault hits requests in flight
        await fault(cluster, node, () => haveRun(allowed));
      }
    }
  } finally {
    isOver = true;
  }
  await producing;
  await until(async () => {
    const { ready, reserved, delayed } = await producer.stats(tube);
    return ready + reserved + delayed === 0;
  });
  await Promise.all(workers.map((worker) => worker.stop()));

  assert.ok(acknowledged.size >= count);
  assert.deepEqual([...lost], []);
  for (const [number, id] of acknowledged) assert.deepEqual(runs.get(number), [id]);
}
