/** A shop that makes the calls that BullMQ applications need, on three nodes with TLS and a user. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { after, test } from "node:test";
import { DeadLetter, NotAuthorized } from "raftd";
import { Cluster, until } from "./cluster.mjs";

const cluster = await Cluster.start({ size: 3, isSecure: true });
after(() => cluster.stop());
const url = await cluster.addUser("admin --role producer --role worker --tubes shop.*");
await cluster.raftd("grant admin manage shop.*");
const connect = (t) => cluster.connect(t, {}, url);

test("each customer has a schedule, which can be listed and removed", async (t) => {
  const queue = connect(t);
  const start = (customer, when) =>
    queue.setSchedule(`poll-${customer}`, { tube: "shop.poll", json: customer, ...when });
  await start("ada", { everyMs: 100, overlap: "skip" });
  await start("bob", { cron: "0 3 29 2 *", zone: "Europe/Berlin" });
  const polled = [];
  queue.work("shop.poll", (job) => void polled.push(job.json));
  await until(() => polled.length > 1);
  const [ada, bob] = await Array.fromAsync(queue.schedules());
  assert.deepEqual([polled[0], ada.name, bob.next.getUTCHours()], ["ada", "poll-ada", 2]);
  assert.ok(ada.put > 1 && ada.last instanceof Date);
  await assert.rejects(cluster.connect(t).removeSchedule(ada.name), NotAuthorized);
  for (const name of [ada.name, bob.name, "absent"]) await queue.removeSchedule(name);
  assert.deepEqual(await Array.fromAsync(queue.schedules()), []);
});

test("a planned mail is found by its key, and is moved or cancelled", async (t) => {
  const queue = connect(t);
  const plan = (key, delayMs) =>
    queue.put("shop.mail", { json: key, delayMs, unique: { key, replace: true } });
  for (const key of ["moved", "cancelled"]) await plan(key, 3_600_000);
  const { id, state, unique } = await queue.peekUnique("shop.mail", "cancelled");
  assert.deepEqual([state, unique, await queue.cancel(id)], ["delayed", "cancelled", true]);
  assert.equal(await queue.peekUnique("shop.mail", "cancelled"), undefined);

  await plan("moved", 0);
  const worker = queue.work("shop.mail", (job) => queue.peek(job.id));
  const [job, { ageMs }] = await once(worker, "completed");
  assert.deepEqual([job.json, ageMs >= 0], ["moved", true]);
});

test("failed jobs are listed, retried and cleared", async (t) => {
  const queue = connect(t);
  await queue.setPolicy("shop.export", { maxAttempts: 2, backoff: [0], retainMs: 600_000 });
  let isBroken = true;
  queue.work("shop.export", async (job) => {
    if (job.json === "invalid") throw new DeadLetter("invalid file");
    const { maxAttempts } = await queue.policy(job.tube);
    if (isBroken) throw new Error(`attempt ${job.attempt} of ${maxAttempts}`);
    return "exported";
  });
  const payloads = ["a", "b", "invalid"].map((json) => ({ json }));
  const ids = await queue.putMany("shop.export", payloads);
  for (const id of ids) assert.equal((await queue.wait(id)).outcome, "dead");
  const failed = await Array.fromAsync(
    queue.findJobs("shop.export", { state: "failed", error: "2 of 2" }),
  );
  assert.deepEqual(
    failed.map((job) => job.json),
    ["a", "b"],
  );

  isBroken = false;
  assert.equal(await queue.kickJob(ids[0]), true);
  assert.equal((await queue.wait(ids[0])).text, "exported");
  assert.deepEqual([await queue.kickJob(ids[0]), await queue.kick("shop.export", 10)], [false, 2]);
  assert.equal((await queue.wait(ids[1])).text, "exported");
  await queue.wait(ids[2]);
  assert.equal(await queue.clear("shop.export", "buried"), 1);
});

test("a tube is paused, emptied and resumed, and its concurrency is changed", async (t) => {
  const [queue, tube] = [connect(t), "shop.photos"];
  const add = () => queue.putMany(tube, Array(4).fill({ json: 1 }));
  const count = async () => {
    const { ready, reserved, isPaused } = await queue.stats(tube);
    return [ready, reserved, isPaused];
  };
  await queue.setPolicy(tube, { concurrency: 1, rate: 1000, burst: 10 });
  await queue.pause(tube);
  queue.work(tube, (job) => once(job.signal, "abort"), { concurrency: 4 });
  await until(async () => (await queue.stats(tube)).waiting);
  await add();
  assert.deepEqual([await count(), await queue.clear(tube, "ready")], [[4, 0, true], 4]);
  await add();
  await queue.resume(tube);
  assert.deepEqual(await count(), [3, 1, false]);
  await queue.setPolicy(tube, { ...(await queue.policy(tube)), concurrency: 3 });
  await until(async () => (await count())[1] === 3);
  assert.equal((await queue.policy(tube)).rate, 1000);
});

test("a user without the right manage is refused", async (t) => {
  const queue = cluster.connect(t);
  const schedule = { tube: "shop.poll", json: 1, everyMs: 1000 };
  await assert.rejects(queue.setSchedule("refused", schedule), NotAuthorized);
  await assert.rejects(queue.setPolicy("shop.poll", {}), NotAuthorized);
  await assert.rejects(queue.resume("shop.photos"), NotAuthorized);
});

test("40 workers of one client keep their jobs when their node fails", async (t) => {
  const queue = cluster.connect(t, {}, cluster.urlOf(1, url));
  const tubes = Array.from({ length: 40 }, (_, number) => `shop.events-${number}`);
  const [attempts, events] = [[], new EventTarget()];
  const killed = once(events, "killed");
  for (const tube of tubes) queue.work(tube, (job) => attempts.push(job.attempt) && killed);
  const ids = await Promise.all(tubes.map((tube) => queue.put(tube, { json: 1 })));
  await until(() => attempts.length === 40);
  await cluster.kill(1);
  events.dispatchEvent(new Event("killed"));
  for (const id of ids) assert.equal((await queue.wait(id)).outcome, "done");
  assert.deepEqual(attempts, Array(40).fill(1));
});
