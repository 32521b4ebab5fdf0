/** Workflows in simulated time. `RAFTD_PROGRAMS="FIRST COUNT"` selects other generated ones. */

import assert from "node:assert/strict";
import { test } from "node:test";
import { DeadLetter } from "raftd";
import { MemoryCluster } from "./memory-cluster.mjs";
import { checkProgram, generate } from "./programs.mjs";

test("a workflow takes one path, wherever its worker crashes", async (t) => {
  const programs = await generate(...(process.env.RAFTD_PROGRAMS ?? "0 25").split(" "));
  let runs = 0;
  for (const program of programs) runs += await checkProgram(program);
  t.diagnostic(`${programs.length} programs, ${runs} runs`);
});

test("concurrent steps fail for good in a cluster that cannot store their tries", async () => {
  for (const error of [new DeadLetter("declined"), new Error("down")]) {
    const handler = async (job) => {
      const charge = job.step("charge", () => Promise.reject(error));
      await Promise.race([charge, job.waitFor("stop")]).catch(() => job.step("undo", () => 1));
    };
    const cluster = new MemoryCluster(handler, { storesTries: false });
    await cluster.run([]);
    const names = [...cluster.checkpoints.keys()];
    assert.deepEqual([cluster.outcome, names], ["done", ["failure:charge", "step:undo"]]);
  }
});

test("a cancellation that cuts off a slow branch causes no warning about names", async () => {
  let attempts = 0;
  const handler = async (job) => {
    const isFirst = !attempts++;
    const mail = async () => {
      if (!isFirst) await new Promise(() => {}); // a limiter that other jobs keep busy
      await job.step("mail", () => 1);
    };
    const refund = () => job.cleanUp(() => job.step("refund", () => 1));
    await Promise.all([mail(), job.waitFor("paid")]).catch(refund);
  };
  const cluster = new MemoryCluster(handler);
  await cluster.run([[500, "cancel"]]);
  assert.deepEqual([cluster.outcome, cluster.warnings], ["cancelled", []]);
});
