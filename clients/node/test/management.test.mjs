import assert from "node:assert/strict";
import { after, test } from "node:test";
import { NotFound, Refused } from "raftd";
import { Cluster, until } from "./cluster.mjs";

const cluster = await Cluster.start();
after(() => cluster.stop());

test("each field of a policy means the same as over HTTP, and is read back", async (t) => {
  const queue = cluster.connect(t);
  const policy = {
    ...{ maxAttempts: 2, deadLetter: "dead", ttlMs: 3000, onExpire: "dead_letter", maxJobs: 4 },
    ...{ maxBytes: 5, overflow: "dead_letter_oldest", rate: 0.6, burst: 7, concurrency: 8 },
    ...{ retainMs: 9000, defaultTtrMs: 10_000, defaultPriority: 0, expiresMs: 1_100_000 },
    ...{ timeLimitMs: 12_000, groupConcurrency: 1, ordered: true, onDead: "hold" },
    ...{ history: true, deadTtlMs: 17_000 },
    ...{ maxWaitMs: 13_000, backoff: { initialMs: 1400, factor: 1.5, maxMs: 16_000 } },
  };
  const toHttp = (object) =>
    Object.fromEntries(
      Object.entries(object).map(([name, value]) => [
        name.replace(/Ms$/, "S").replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`),
        name === "backoff" ? toHttp(value) : name.endsWith("Ms") ? value / 1000 : value,
      ]),
    );
  await queue.setPolicy("all", policy);
  assert.deepEqual(await queue.policy("all"), policy);
  await cluster.setPolicy("same", toHttp(policy));
  assert.deepEqual(await queue.policy("same"), policy);

  await queue.setPolicy("all", { backoff: [0, 500], rate: undefined });
  assert.deepEqual(await queue.policy("all"), { backoff: [0, 500] });
  await queue.setPolicy("all", { retainMs: 0 });
  await cluster.setPolicy("same", { retain_s: 0 });
  for (const tube of ["all", "same"]) assert.deepEqual(await queue.policy(tube), { retainMs: 0 });
  await queue.setPolicy("all", null);
  assert.equal(await queue.policy("all"), undefined);
});

test("an operator's fields stay until the program changes them", async (t) => {
  const queue = cluster.connect(t);
  const declare = async (policy) => {
    await queue.setPolicy("declared", policy);
    return queue.policy("declared");
  };
  await cluster.setPolicy("declared", { max_jobs: 9, max_attempts: 1 });
  const first = { maxAttempts: 10, concurrency: 8, retainMs: 5000 };
  assert.deepEqual(await declare(first), { ...first, maxJobs: 9 });
  await cluster.raftd("tube set declared rate=5 concurrency=2 max_jobs=");
  const overrides = { rate: 5, concurrency: 2 };
  assert.deepEqual(await declare(first), { ...first, ...overrides });
  assert.match(queue.logged.at(-1), /tube declared keeps its own concurrency, rate; to end/);
  assert.deepEqual(await declare({ concurrency: 8 }), overrides);
  assert.deepEqual(await declare({ concurrency: 4 }), { rate: 5, concurrency: 4 });
  assert.deepEqual(await declare({ rate: undefined }), {});
});

test("a field that another program has set is reset with a warning", async (t) => {
  const queue = cluster.connect(t);
  await queue.setPolicy("reset", { maxAttempts: 3, rate: 5 });
  await queue.setPolicy("reset", { maxAttempts: 4 });
  assert.deepEqual(queue.logged, ["raftd: setPolicy has reset rate of tube reset, which was 5"]);
});

test("an override ends with the field that it requires", async (t) => {
  const queue = cluster.connect(t);
  await queue.setPolicy("requires", { rate: 5 });
  await cluster.raftd("tube set requires burst=3 max_jobs=9");
  await queue.setPolicy("requires", {});
  assert.deepEqual(await queue.policy("requires"), { maxJobs: 9 });
});

test("processes that start together or again write their policy once", async (t) => {
  const start = () => cluster.connect(t).setPolicy("together", { maxAttempts: 3 });
  const readVersion = async () => (await cluster.http("GET", "tubes/together/policy")).version;
  await Promise.all(Array.from({ length: 5 }, start));
  const version = await readVersion();
  await start();
  assert.equal(await readVersion(), version);
});

test("a rate is stored exactly", async (t) => {
  const queue = cluster.connect(t);
  for (const rate of [1 / 3600, 130 / 86_400, 0.0015, 0.0025, 1 / 3, 5]) {
    await queue.setPolicy("rate", { rate });
    assert.deepEqual(await queue.policy("rate"), { rate });
  }
});

test("omitted fields have the safe defaults, and the former ones can be named", async (t) => {
  const queue = cluster.connect(t);
  const read = async () => (await cluster.http("GET", "tubes/safe/policy")).policy;
  await queue.setPolicy("safe", { rate: 50, ordered: true });
  assert.deepEqual(await read(), { rate: 50, ordered: true, on_dead: "hold" });
  const named = { rate: 50, burst: 1, ordered: true, onDead: "continue" };
  await queue.setPolicy("safe", named);
  assert.deepEqual(await read(), { rate: 50, burst: 1, ordered: true, on_dead: "continue" });
  assert.deepEqual(await queue.policy("safe"), named);
  for (const [when, catchUp] of [
    [{ cron: "@yearly" }, "one"],
    [{ at: new Date("2090-01-01T00:00:00Z") }, "none"],
  ]) {
    await queue.setSchedule("safe", { tube: "safe", json: 1, ...when });
    assert.equal((await cluster.http("GET", "schedules/safe")).schedule.catch_up, catchUp);
  }
  await queue.removeSchedule("safe");
});

test("a schedule means the same as over HTTP, and is listed", async (t) => {
  const queue = cluster.connect(t);
  const job = { tube: "plans", priority: 3, ttrMs: 4000, timeLimitMs: 5000, headers: { a: "b" } };
  const at = new Date("2090-01-01T00:00:00Z");
  const timings = [{ at }, { cron: "0 3 * * *", zone: "Europe/Berlin" }, { everyMs: 3_600_000 }];
  const schedules = timings.map((when) => ({ ...job, ...when, catchUp: "one", overlap: "skip" }));
  for (const [json, schedule] of schedules.entries()) {
    await queue.setSchedule(`plan-${json}`, { ...schedule, json });
  }
  const listed = await Array.fromAsync(queue.schedules());
  assert.deepEqual(
    listed.map(({ schedule }) => schedule),
    schedules,
  );
  assert.deepEqual((await cluster.http("GET", "schedules/plan-2")).schedule, {
    ...{ tube: "plans", body: "2", priority: 3, ttr_s: 4, time_limit_s: 5, headers: { a: "b" } },
    ...{ every_s: 3600, catch_up: "one", overlap: "skip" },
  });
  for (const { name } of listed) await queue.removeSchedule(name);
  await queue.removeSchedule("absent");
});

test("a cron expression can have seconds, or be a name", async (t) => {
  const queue = cluster.connect(t);
  for (const cron of ["30 0 3 * * *", "@daily"]) {
    await queue.setSchedule("cron", { tube: "plans", json: 1, cron });
    const next = await until(async () => (await Array.fromAsync(queue.schedules()))[0].next);
    assert.equal(next.getUTCSeconds(), cron === "@daily" ? 0 : 30);
  }
  await queue.removeSchedule("cron");
});

test("lists, kicks and deletions continue beyond one step", async (t) => {
  const queue = cluster.connect(t);
  const names = Array.from({ length: 120 }, (_, number) => `many-${100 + number}`);
  const schedule = { tube: "steps", json: 1, everyMs: 3_600_000 };
  await Promise.all(names.map((name) => queue.setSchedule(name, schedule)));
  const listed = await Array.fromAsync(queue.schedules());
  assert.deepEqual(
    listed.map(({ name }) => name),
    names,
  );
  await Promise.all(names.map((name) => queue.removeSchedule(name)));

  const payloads = Array.from({ length: 1000 }, (_, json) => ({ json }));
  for (let count = 0; count < 5; count++) await queue.putMany("steps", payloads, { delayMs: 1e6 });
  assert.equal((await Array.fromAsync(queue.findJobs("steps", { body: "7" }))).length, 5 * 271);
  assert.equal(await queue.kick("steps", 4500), 0);
  assert.equal(await queue.kick("steps", 4500, "delayed"), 4500);
  assert.deepEqual(
    [await queue.clear("steps", "ready"), await queue.clear("steps", "delayed")],
    [4500, 500],
  );
});

test("a search applies each of its conditions", async (t) => {
  const queue = cluster.connect(t);
  const cases = [
    [{ delayMs: 1e6 }, { state: "delayed" }],
    [{ headers: { a: "b" } }, { headers: { a: "b" } }],
    [{ group: "g" }, { group: "g" }],
  ];
  for (const [json, [options]] of cases.entries()) await queue.put("search", { json, ...options });
  for (const [json, [, conditions]] of cases.entries()) {
    const found = await Array.fromAsync(queue.findJobs("search", conditions));
    assert.deepEqual(
      found.map((job) => job.json),
      [json],
    );
  }
});

test("a pause can end by itself, and needs a tube", async (t) => {
  const queue = cluster.connect(t);
  await assert.rejects(queue.pause("paused"), NotFound);
  await queue.resume("paused");
  const id = await queue.put("paused", { json: 1 });
  const start = performance.now();
  await queue.pause("paused", { forMs: 300 });
  queue.work("paused", () => {});
  await queue.wait(id);
  assert.ok(performance.now() - start > 200);
});

test("invalid policies, schedules and states are named, and the client continues", async (t) => {
  const queue = cluster.connect(t);
  const policy = (fields) => () => queue.setPolicy("invalid", fields);
  const schedule = (fields) => () => queue.setSchedule("a", { tube: "a", json: 1, ...fields });
  for (const [call, type, message] of [
    [policy({ max_attempts: 1 }), TypeError, /unknown option max_attempts/],
    [policy(undefined), TypeError, /plain object/],
    [policy({ maxAttempts: 0 }), TypeError, /maxAttempts must be/],
    [policy({ rate: 0 }), TypeError, /rate must be/],
    [policy({ overflow: "drop" }), TypeError, /overflow must be "reject" or/],
    [policy({ backoff: 1000 }), TypeError, /backoff must be an array of milliseconds or/],
    [policy({ backoff: { type: "fixed" } }), TypeError, /unknown option type/],
    [policy({ burst: 2 }), Refused, /requires rate/],
    [policy({ deadLetter: "invalid" }), Refused, /cycle/],
    [schedule({}), TypeError, /either cron/],
    [schedule({ everyMs: 1000, zone: "UTC" }), TypeError, /either cron/],
    [schedule({ everyMs: 1000, delayMs: 1 }), TypeError, /unknown option delayMs/],
    [schedule({ at: "2090-01-01" }), TypeError, /at must be a valid Date/],
    [schedule({ cron: "0 3 * *" }), Refused, /cron/],
    [schedule({ cron: "* * * * *", zone: "Mars" }), Refused, /zone/],
    [() => queue.removeSchedule("a:b"), Refused, /name/],
    [() => queue.clear("a", "failed"), TypeError, /state must be/],
    [() => queue.kick("a"), TypeError, /count must be/],
    [() => Array.fromAsync(queue.findJobs("a", { state: "waiting" })), TypeError, /state must be/],
  ]) {
    await assert.rejects(call, (error) => error instanceof type && message.test(error.message));
  }
  assert.deepEqual(
    [await queue.policy("invalid"), await Array.fromAsync(queue.schedules())],
    [undefined, []],
  );
});
