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

/** Return a workflow that calls `check` with the number of its attempt before it ships. */
function makeOrder(effects, check, { refund = () => {}, waits = false } = {}) {
  let attempts = 0;
  return async (job) => {
    attempts++;
    await job.step("charge", () => effects.push("charge"));
    try {
      check(attempts);
      await job.step("ship", () => effects.push("ship"));
    } catch (error) {
      await job.cleanUp(() => job.step("refund", () => effects.push("refund") && refund()));
      throw error;
    }
    if (waits) await job.sleep("survey", 500);
  };
}

test("neither a retry nor a replay continues without a clean-up that has begun", async () => {
  for (const refund of [() => {}, assert.fail]) {
    const effects = [];
    const cluster = new MemoryCluster(makeOrder(effects, (count) => assert(count > 1), { refund }));
    await cluster.run([]);
    cluster.outcome = "";
    await cluster.run([]);
    assert.deepEqual([cluster.outcome, effects], ["dead", ["charge", "refund"]]);
    assert.match(cluster.error, /has begun the clean-up "refund"/);
  }
});

test("a job does not succeed without a clean-up that has begun", async () => {
  let attempts = 0;
  const cluster = new MemoryCluster(async (job) => {
    if (!attempts++) await job.cleanUp(() => job.step("refund", assert.fail));
    else await job.sleep("pause", 0);
  });
  await cluster.run([]);
  assert.match(cluster.error, /has begun the clean-up "refund"/);
});

test("an error before the newest stored step starts no clean-up", async () => {
  const effects = [];
  const order = makeOrder(effects, (count) => assert(count !== 2), { waits: true });
  const cluster = new MemoryCluster(order);
  await cluster.run([]);
  assert.deepEqual([cluster.outcome, effects], ["done", ["charge", "ship"]]);
});

test("a release can add or remove a step before a clean-up without an error", async () => {
  for (const change of ["added", "removed"]) {
    for (const releaseMs of [250, 750]) {
      const effects = [];
      const cluster = new MemoryCluster(async (job) => {
        const step = (name) => job.step(name, () => effects.push(name));
        const isNew = performance.now() > releaseMs;
        if (change === "removed" && !isNew) await step("old");
        try {
          await job.sleep("a", 500);
          if (change === "added" && isNew) await step("audit");
        } finally {
          await job.cleanUp(() => step("unlock"));
        }
        await job.sleep("b", 500);
        await step("ship");
      });
      await cluster.run([]);
      assert.deepEqual([cluster.outcome, effects.length], ["done", 3]);
    }
  }
});

test("branches that share a name are rejected only if their order can change", async () => {
  const pause = (ms) => new Promise((resume) => setTimeout(resume, ms));
  for (const [readMs, error] of [
    [0, /^$/],
    [5, /concurrent branches share the name "invoice"/],
  ]) {
    const mails = [];
    const bill = async (job, user) => {
      if (readMs) await pause(readMs * user);
      const invoice = await job.step("invoice", () => pause(30 / user).then(() => user));
      await job.step("mail", () => pause(30).then(() => mails.push(invoice - user)));
    };
    const cluster = new MemoryCluster(async (job) => {
      await pause(1);
      await Promise.all([1, 2, 3].map((user) => bill(job, user)));
      for (const user of [4, 5]) await pause(1).then(() => bill(job, user));
    });
    await cluster.run([]);
    assert.match(cluster.error ?? "", error);
    assert.deepEqual(mails, readMs ? [] : [0, 0, 0, 0, 0]);
  }
});

test("a timer that is overdue after a stall gets no negative delay", async () => {
  const delays = [];
  const cluster = new MemoryCluster(async (job) => {
    const [{ setTimeout }, { now }] = [globalThis, performance];
    let stalls = 0;
    performance.now = () => now() + 30 * stalls++;
    globalThis.setTimeout = (call, delayMs) => delays.push(delayMs) && setTimeout(call, delayMs);
    await job.waitFor("approval");
  });
  await cluster.run([]);
  assert.equal(Math.min(...delays), 0);
});

test("a clean-up and new steps wait for a slow branch", async () => {
  const cluster = new MemoryCluster((job) => {
    const use = async (name, loadMs, waitMs) => {
      await new Promise((resume) => setTimeout(resume, cluster.checkpoints.size ? loadMs : 0));
      if (waitMs) await job.sleep(name, waitMs);
      await job.cleanUp(() => job.step(`free-${name}`, () => 1));
    };
    return Promise.all([use("slow", 2000, 0), use("fast", 0, 500)]);
  });
  await cluster.run([]);
  assert.deepEqual([cluster.outcome, cluster.warnings], ["done", []]);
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

test("a cancelled job whose own code fails after its stored steps ends as cancelled", async () => {
  const fail = () => assert.fail("no title");
  const refund = (job, run) => job.cleanUp(() => job.step("refund", run, { maxAttempts: 1 }));
  const endings = [
    ["cancelled", fail],
    ["cancelled", (job) => refund(job, () => 1).then(fail)],
    ["dead", (job) => refund(job, fail)],
    ["dead", (job) => job.waitFor("paid").catch(fail)],
  ];
  for (const [outcome, end] of endings) {
    let attempts = 0;
    const cluster = new MemoryCluster(async (job) => {
      await job.step("fetch", () => 1);
      await (attempts++ ? end(job) : fail());
    });
    await cluster.run([[20, "cancel"]]);
    assert.equal(cluster.outcome, outcome);
    assert.match(cluster.error || cluster.warnings[0], /no title/);
  }
});
