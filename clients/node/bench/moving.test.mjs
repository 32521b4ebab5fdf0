/** The table "Move from BullMQ" in docs/applications/nodejs.md. Each test runs some of its rows on both systems. */

import assert from "node:assert/strict";
import { once } from "node:events";
import fs from "node:fs";
import { after, describe, test } from "node:test";
import { DelayedError, FlowProducer, Queue, QueueEvents, UnrecoverableError, Worker } from "bullmq";
import { Bury, DeadLetter, Snooze } from "raftd";
import { Cluster, startProgram, until } from "../test/cluster.mjs";
import { startRedis } from "./redis.mjs";

const cluster = await Cluster.start({ session_timeout_ms: 2000 });
const connection = await startRedis(cluster.directory);
after(() => cluster.stop());

let names = 0;

/** Return a BullMQ queue and a raftd client, and a name for the tube that matches the queue. */
function open(t) {
  const tube = `row-${++names}`;
  const own = (object) => {
    t.after(() => object.close());
    return object;
  };
  const work = (handler, options) => own(new Worker(tube, handler, { connection, ...options }));
  return { tube, own, work, bull: own(new Queue(tube, { connection })), queue: cluster.connect(t) };
}

/** Return the first code that the table gives for a name of BullMQ. */
function counterpartOf(name) {
  const guide = fs.readFileSync(
    new URL("../../../docs/applications/nodejs.md", import.meta.url),
    "utf8",
  );
  return new RegExp(`^\\|[^|]*\`${name}\`[^|]*\\| \`(.*?)\``, "m").exec(guide)[1];
}

const fail = () => Promise.reject(new Error("broken"));
const REMOVE = { removeOnComplete: true, removeOnFail: true };

describe("moving from BullMQ", { concurrency: true }, () => {
  test("jobs without a priority run first in BullMQ, and last in raftd", async (t) => {
    const { tube, bull, work, queue } = open(t);
    const [theirs, ours] = [[], []];
    for (const [data, priority] of [[1, 2], [2], [3, 1]]) {
      await bull.add("job", data, { priority });
      await queue.put(tube, { json: data, priority });
    }
    await bull.addBulk([4, 5].map((data) => ({ name: "job", data })));
    await queue.putMany(tube, [{ json: 4 }, { json: 5 }]);
    work(async (job) => theirs.push(job.data));
    queue.work(tube, (job) => ours.push(job.json));
    await until(() => theirs.length + ours.length === 10);
    assert.deepEqual([`${theirs}`, `${ours}`], ["2,4,5,3,1", "3,1,2,4,5"]);
  });

  test("jobs with different names keep their order in one tube, but not in two", async (t) => {
    const { tube, bull, work, queue } = open(t);
    const [theirs, ours, split] = [[], [], []];
    for (const name of ["remove", "remove", "restore"]) {
      await bull.add(name, 1);
      await queue.put(tube, { json: 1, headers: { name } });
      await queue.put(`${tube}.${name}`, { json: name });
    }
    work(async (job) => theirs.push(job.name));
    queue.work(tube, (job) => ours.push(job.headers.name));
    queue.work([`${tube}.remove`, `${tube}.restore`], (job) => split.push(job.json));
    await until(() => theirs.length + ours.length + split.length === 9);
    assert.deepEqual([ours, split], [theirs, ["remove", "restore", "remove"]]);
  });

  test("a completed job is kept by default, or with a history", async (t) => {
    const { tube, bull, work, queue } = open(t);
    const worker = work(async () => "sent");
    await Promise.all([once(worker, "completed"), bull.add("job", 1, { jobId: "key" })]);
    queue.work(tube, () => "sent");
    const run = async () => {
      await queue.wait(await queue.put(tube, { json: 1, unique: "key" }));
      return queue.getUnique(tube, "key");
    };
    assert.equal(await run(), undefined);
    await queue.setPolicy(tube, { history: true, retainMs: 600_000 });
    assert.equal((await run()).result.text, (await bull.getJob("key")).returnvalue);
    const ours = await Array.fromAsync(
      queue.findJobs(tube, { outcome: "done", newestFirst: true }),
    );
    assert.equal(ours.length, (await bull.getCompleted()).length);
  });

  test("removeOnFail is deadTtlMs", async (t) => {
    const { tube, bull, work, queue } = open(t);
    await queue.setPolicy(tube, { maxAttempts: 1, [counterpartOf("removeOnFail")]: 1 });
    await Promise.all([once(work(fail), "failed"), bull.add("job", 1, { removeOnFail: true })]);
    const [[job]] = await Promise.all([
      once(queue.work(tube, fail), "dead"),
      queue.put(tube, { json: 1 }),
    ]);
    await until(async () => !(await queue.peek(job.id)));
    assert.equal(await bull.getFailedCount(), 0);
  });

  test("attempts are limited to one, or unlimited, and count from 0, or 1", async (t) => {
    const { tube, bull, work, queue } = open(t);
    const [theirs, ours] = [[], []];
    const worker = work((job) => fail(theirs.push(job.attemptsMade)));
    queue.work(tube, (job) => fail(ours.push(job.attempt)));
    const [[job]] = await Promise.all([once(worker, "failed"), bull.add("job", 1)]);
    const id = await queue.put(tube, { json: 1 });
    await until(() => ours.length > 2);
    assert.deepEqual([await job.getState(), theirs], ["failed", [0]]);
    await queue.cancel(id);
    await queue.wait(id);

    theirs.length = ours.length = 0;
    await queue.setPolicy(tube, { maxAttempts: 3, backoff: { initialMs: 20 } });
    const backoff = { type: "exponential", delay: 20 };
    const limited = await bull.add("job", 1, { attempts: 3, backoff });
    await queue.wait(await queue.put(tube, { json: 1 }));
    await until(() => limited.isFailed());
    assert.deepEqual([`${theirs}`, `${ours}`], ["0,1,2", "1,2,3"]);
  });

  for (const [name, options] of Object.entries({
    jobId: { jobId: "key", ...REMOVE },
    deduplication: { deduplication: { id: "key" } },
  })) {
    for (const isFailure of [false, true]) {
      test(`${name} and unique block until the job is ${isFailure ? "dead" : "done"}`, async (t) => {
        const { tube, bull, work, queue } = open(t);
        await queue.setPolicy(tube, { maxAttempts: 5 });
        const [theirs, ours] = [[], []];
        const put = async (data) => {
          await bull.add("job", data, { attempts: 5, ...options });
          return queue.put(tube, { json: data, [counterpartOf(name)]: "key" });
        };
        const run = (seen, data, Permanent) => {
          seen.push(data);
          if (isFailure) throw new Permanent("invalid");
        };
        const Verdict = { Bury, DeadLetter }[counterpartOf("UnrecoverableError")];
        const id = await put("first");
        await put("ignored");
        const worker = work(async (job) => run(theirs, job.data, UnrecoverableError));
        queue.work(tube, (job) => run(ours, job.json, Verdict));
        await Promise.all([once(worker, isFailure ? "failed" : "completed"), queue.wait(id)]);
        await put("again");
        await until(() => theirs.length + ours.length === 4);
        assert.deepEqual([theirs, ours], Array(2).fill(["first", "again"]));
      });
    }
  }

  test("a key outlasts its job in BullMQ if the job is kept, and in raftd on request", async (t) => {
    const { tube, bull, work, queue } = open(t);
    const worker = work(async () => {});
    for (const options of [{ jobId: "kept" }, { deduplication: { id: "key", ttl: 600_000 } }]) {
      const [, job] = await Promise.all([once(worker, "completed"), bull.add("job", 1, options)]);
      assert.equal((await bull.add("job", 2, options)).id, job.id);
      assert.equal(await job.getState(), "completed");
    }
    queue.work(tube, () => {});
    const put = () => queue.put(tube, { json: 1, unique: { key: "key", forMs: 600_000 } });
    const { id } = await queue.wait(await put());
    assert.equal(await queue.peek(id), undefined);
    assert.notEqual(await put(), id);
    await queue.setPolicy(tube, { retainMs: 600_000 });
    const putOnce = () => queue.put(tube, { json: 1, unique: { key: "once", until: "forgotten" } });
    assert.equal((await queue.wait(await putOnce())).id, await putOnce());
  });

  test("wait returns the result, and does not reject after a failure", async (t) => {
    const { tube, own, bull, work, queue } = open(t);
    const events = own(new QueueEvents(tube, { connection }));
    await events.waitUntilReady();
    work(async (job) => job.data.result ?? fail());
    queue.work(tube, (job) => job.json.result ?? fail());
    const theirs = async (data) => (await bull.add("job", data)).waitUntilFinished(events);
    const ours = async (json) => queue.wait(await queue.put(tube, { json }));
    assert.deepEqual(
      [await theirs({ result: "a" }), (await ours({ result: "a" })).text],
      ["a", "a"],
    );
    await queue.setPolicy(tube, { maxAttempts: 1 });
    await assert.rejects(theirs({}), /broken/);
    assert.equal((await ours({})).outcome, "dead");
  });

  test("a job is delayed without a failed attempt, and reports progress", async (t) => {
    const { tube, bull, work, queue } = open(t);
    const [theirs, ours] = [[], []];
    const added = await bull.add("job", 1);
    work(async (job, token) => {
      if (theirs.push(job.attemptsMade) > 1) return job.updateProgress(50);
      await job.moveToDelayed(Date.now() + 50, token);
      throw new DelayedError();
    });
    const id = await queue.put(tube, { json: 1 });
    queue.work(tube, (job) => {
      if (ours.push(job.attempt) === 1) throw new Snooze({ delayMs: 50 });
      job.reportProgress(0.5);
      return once(job.signal, "abort");
    });
    await until(async () => (await bull.getJob(added.id)).progress === 50);
    await until(async () => (await queue.peek(id)).progress?.fraction === 0.5);
    assert.deepEqual([`${theirs}`, `${ours}`], ["0,0", "1,1"]);
  });

  test("a limiter is a rate with a burst", async (t) => {
    const { tube, bull, work, queue } = open(t);
    await queue.setPolicy(tube, { rate: 2 / 600, burst: 2 });
    await bull.addBulk(Array(3).fill({ name: "job", data: 1 }));
    await queue.putMany(tube, Array(3).fill({ json: 1 }));
    let count = 0;
    work(async () => count++, { limiter: { max: 2, duration: 600_000 } });
    queue.work(tube, () => count++);
    await until(async () => count === 4 && (await bull.getCompletedCount()) === 2);
    assert.deepEqual([await bull.getWaitingCount(), (await queue.stats(tube)).ready], [1, 1]);
  });

  test("failed jobs are found and retried, and a paused queue is drained", async (t) => {
    const { tube, bull, work, queue } = open(t);
    await queue.setPolicy(tube, { maxAttempts: 1 });
    queue.work(tube, fail);
    await Promise.all([once(work(fail), "failed"), bull.add("job", 1)]);
    await queue.wait(await queue.put(tube, { json: 1 }));
    await Promise.all([bull.pause(), queue.pause(tube)]);
    const [theirs] = await bull.getFailed();
    const [ours] = await Array.fromAsync(queue.findJobs(tube, { state: "failed" }));
    await Promise.all([theirs.retry(), queue.replay(ours.id)]);
    await bull.add("job", 2, { jobId: "key" });
    await queue.put(tube, { json: 2, unique: "key" });
    const found = [(await bull.getJob("key")).data, (await queue.getUnique(tube, "key")).json];
    assert.deepEqual([await bull.count(), (await queue.stats(tube)).ready, ...found], [2, 2, 2, 2]);
    await Promise.all([bull.drain(), queue.clear(tube, "ready")]);
    assert.deepEqual([await bull.count(), (await queue.stats(tube)).ready], [0, 0]);
  });

  test("a replay respects unique keys, and kickJob does not", async (t) => {
    const { tube, queue } = open(t);
    await queue.setPolicy(tube, { maxAttempts: 1 });
    const put = (unique) => queue.put(tube, { json: 1, unique });
    const worker = queue.work(tube, fail);
    const [taken, free] = await Promise.all(["taken", "free"].map(put));
    await Promise.all([taken, free].map((id) => queue.wait(id)));
    await worker.stop();
    await put("taken");
    for (const id of [taken, free]) await queue[counterpartOf("retry")](id);
    const states = [(await queue.peek(taken)).state, (await queue.peek(free)).state];
    assert.deepEqual(states, ["buried", "ready"]);
    await queue.kickJob(taken);
    assert.equal((await queue.stats(tube)).ready, 3);
  });

  test("a crash counts as a failed attempt only in raftd", async (t) => {
    const { tube, bull, work, queue } = open(t);
    await bull.add("job", 1);
    const id = await queue.put(tube, { json: 1 });
    const options = { connection, lockDuration: 1000, stalledInterval: 200 };
    const program = startProgram(
      t,
      `import { Worker } from "bullmq";
       import { Client } from "raftd";
       let started = 0;
       const crash = () => new Promise(() => ++started === 2 && process.kill(process.pid, "SIGKILL"));
       new Worker("${tube}", crash, ${JSON.stringify(options)});
       new Client("${cluster.url}").work("${tube}", crash);`,
      { cwd: new URL(".", import.meta.url) },
    );
    assert.equal(await program.status, "SIGKILL", program.output);
    const [[, theirs], [ours]] = await Promise.all([
      once(
        work(async (job) => job.attemptsMade, { stalledInterval: 200 }),
        "completed",
      ),
      once(
        queue.work(tube, () => {}),
        "completed",
      ),
    ]);
    assert.deepEqual([theirs, ours.id, ours.attempt], [0, id, 2]);
  });

  test("a scheduler needs overlap: skip, and only BullMQ starts at once", async (t) => {
    const { tube, bull, queue } = open(t);
    await bull.upsertJobScheduler("often", { every: 100 });
    await queue.setSchedule("often", { tube, json: 1, everyMs: 100, overlap: "skip" });
    await bull.upsertJobScheduler("seldom", { every: 3_600_000 });
    await queue.setSchedule("seldom", { tube, json: 1, everyMs: 3_600_000 });
    await until(async () => (await Array.fromAsync(queue.schedules()))[0].skipped > 2);
    assert.deepEqual([await bull.getWaitingCount(), (await queue.stats(tube)).ready], [2, 1]);
    await queue.removeSchedule("often");
  });

  test("a flow is a parent with children", async (t) => {
    const { tube, own, work, queue } = open(t);
    const step = (data, children) => ({ name: "job", queueName: tube, data, children });
    await own(new FlowProducer({ connection })).add(step(0, [step(1), step(2)]));
    const parent = await queue.openParent(tube, { json: 0 });
    await queue.putMany(tube, [{ json: 1 }, { json: 2 }], { parent });
    await queue.closeParent(parent);
    const [theirs, ours] = [[], []];
    work(async (job) => job.data || theirs.push(...Object.values(await job.getChildrenValues())));
    queue.work(tube, async (job) => job.json || ours.push(...(await queue.childResults(job.id))));
    await until(() => theirs.length + ours.length === 4);
    assert.deepEqual([theirs.sort(), ours.map(({ json }) => json)], Array(2).fill([1, 2]));
  });

  test("a chain in a flow is a series of successors", async (t) => {
    const { tube, own, work, queue } = open(t);
    const [theirs, ours] = [[], []];
    const step = (data, children) => ({ name: "job", queueName: tube, data, children });
    await own(new FlowProducer({ connection })).add(step(2, [step(1)]));
    await queue.put(tube, { json: 1 });
    work(async (job) => theirs.push(job.data));
    queue.work(tube, (job) => ours.push(job.json) === 1 && job.addSuccessor(tube, { json: 2 }));
    await until(() => theirs.length + ours.length === 4);
    assert.deepEqual([theirs, ours], Array(2).fill([1, 2]));
  });
});
