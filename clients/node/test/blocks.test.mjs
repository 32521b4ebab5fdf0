/** Handlers that block the event loop. TLS matters, because it delays writes. */

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import { after, describe, test } from "node:test";
import { Cluster, startProgram, until } from "./cluster.mjs";

const cluster = await Cluster.start({ isSecure: true });
after(() => cluster.stop());

let tubes = 0;
/** Programs start one at a time. Together, they would starve the node and the running jobs. */
let lastStart = Promise.resolve();

/**
 * Put a job for each item of `jobs`, and run `handler` in another process. The payload of a job is
 * its index. `calls` returns the payload and the attempt of each call. In the handler, `put` adds
 * a job from a third process, and blocks meanwhile.
 */
function runJobs(t, jobs, handler) {
  const started = lastStart.then(() => startJobs(t, jobs, handler));
  lastStart = started.catch(() => {});
  return started;
}

async function startJobs(t, jobs, handler) {
  const [queue, tube] = [cluster.connect(t), `shop.blocks-${++tubes}`];
  const ids = [];
  for (const [json, job] of jobs.entries()) ids.push(await queue.put(tube, { json, ...job }));
  const program = startProgram(
    t,
    `import { setImmediate as yieldNow, setTimeout as sleep } from "node:timers/promises";
     import { execFileSync } from "node:child_process";
     import { existsSync } from "node:fs";
     import { Client } from "raftd";
     import { block } from "./test/cluster.mjs";
     const [queue, handler] = [new Client("${cluster.url}"), ${handler}];
     const put = (options) => execFileSync(process.execPath, ["--eval",
       \`new (require("raftd").Client)("${cluster.url}").put("${tube}", \${JSON.stringify(options)})\`]);
     const worker = queue.work(
       "${tube}",
       (job) => (console.log("call", job.json, job.attempt), handler(job)),
       { concurrency: 4 },
     ).on("completed", (job) => console.log("completed", job.json));`,
  );
  const calls = () => [...program.output.matchAll(/^call (.*)/gm)].map((match) => match[1]);
  const outcome = async (index) => (await queue.wait(ids[index], { timeoutMs: 30_000 })).outcome;
  await until(() => calls().length);
  return { queue, tube, ids, program, calls, outcome };
}

describe("a worker whose handlers block", { concurrency: true }, () => {
  test("gives each attempt its full time limit", async (t) => {
    const jobs = Array(4).fill({ timeLimitMs: 2000 });
    const { calls, outcome } = await runJobs(t, jobs, "() => block(800)");
    assert.deepEqual([await outcome(3), calls()], ["done", ["0 1", "1 1", "2 1", "3 1"]]);
  });

  test("starts a time limit before the handler", async (t) => {
    const jobs = [{}, { timeLimitMs: 100 }];
    const { queue, ids } = await runJobs(t, jobs, "(job) => job.json && block(Infinity)");
    const { error } = await until(() => queue.peek(ids[1]).then((job) => job.failures && job));
    assert.match(error, /time limit/);
  });

  for (const [ending, handler] of Object.entries({
    returned: "(job) => job.json && block(Infinity)",
    resolved: "async (job) => (await job.json) && block(Infinity)",
    thrown: "(job) => { if (job.json) block(Infinity); throw new Error('sent'); }",
  })) {
    test(`sends what a handler has ${ending} before it calls the next`, async (t) => {
      const { queue, ids } = await runJobs(t, [{}, {}], handler);
      const isRecorded = (job) => (ending === "thrown" ? job.error === "Error: sent" : !job);
      await until(() => queue.peek(ids[0]).then(isRecorded), 30_000);
    });
  }

  test("starts no job after its time to live", async (t) => {
    const handler = `(job) => {
      if (job.json) return;
      put({ json: 1, ttlMs: 500 });
      put({ json: 2 });
      block(1000);
    }`;
    const { calls } = await runJobs(t, [{}], handler);
    await until(() => calls().includes("2 1"));
    assert.deepEqual(calls(), ["0 1", "2 1"]);
  });

  test("starts no job after stop", async (t) => {
    const { program, calls } = await runJobs(t, [{}, {}, {}], "() => void worker.stop()");
    assert.deepEqual([await program.status, calls()], [0, ["0 1"]]);
  });

  test("renews a job that has arrived during a block before it starts", async (t) => {
    const handler = "(job) => { if (!job.json) put({ json: 1, ttrMs: 4000 }); block(2200); }";
    const { calls, program } = await runJobs(t, [{}], handler);
    await until(() => program.output.includes("completed 1"));
    assert.deepEqual(calls(), ["0 1", "1 1"]);
  });

  test("does not start a delivery that has expired during a block", async (t) => {
    // The block lasts until the node has ended the reservation, which a busy node does late.
    const file = `${cluster.directory}/expired`;
    const handler = `(job) => {
      if (job.json) return;
      put({ json: 1, ttrMs: 1000 });
      while (!existsSync("${file}")) block(50);
    }`;
    const { queue, tube, calls, program } = await runJobs(t, [{}], handler);
    await until(async () =>
      (await Array.fromAsync(queue.findJobs(tube))).some((job) => job.failures),
    );
    writeFileSync(file, "");
    await until(() => calls().length > 1);
    assert.notEqual(calls()[1], "1 1");
    await until(() => program.output.includes("was not renewed"));
  });

  for (const before of ["null", "sleep(1)", "queue.peek(job.id)"]) {
    test(`renews a job at each yield, also after awaiting ${before}`, async (t) => {
      const handler = `async (job) => {
        await ${before};
        block(2200);
        await yieldNow();
        block(2200);
      }`;
      const { calls, outcome, program } = await runJobs(t, [{ ttrMs: 4000 }], handler);
      assert.deepEqual([await outcome(0), calls()], ["done", ["0 1"]]);
      assert.match(program.output, /job \d+ was not renewed for up to \d+ ms/);
    });
  }
});
