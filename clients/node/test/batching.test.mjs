import assert from "node:assert/strict";
import { after, test } from "node:test";
import { Cluster, until } from "./cluster.mjs";
import { startProxy } from "./proxy.mjs";

const cluster = await Cluster.start();
after(() => cluster.stop());

const [PUT, DELETE] = [1, 6];
/** The position of this field in a put. */
const IS_FOLLOW_UP = 16;
const numbers = (length) => Array.from({ length }, (_, number) => number);
const payloads = (length) => numbers(length).map((json) => ({ json }));
const count = (proxy, tag) => proxy.operations.filter(([other]) => other === tag).length;

test("the puts of one turn share requests, and each receives its own ID", async (t) => {
  const proxy = await startProxy(t, cluster);
  const { client } = proxy;
  const ids = await Promise.all(numbers(2500).map((json) => client.put("many", { json })));
  assert.equal(count(proxy, PUT), 3);
  for (const number of [0, 999, 1000, 2499]) {
    assert.equal((await client.peek(ids[number])).json, number);
  }
});

test("puts with different options are not merged", async (t) => {
  const queue = cluster.connect(t);
  await cluster.setPolicy("mixed", { default_priority: 7 });
  const options = [{}, { priority: 1 }, { group: "g" }, { headers: { a: "1" } }, {}];
  for (const option of options) {
    const ids = await Promise.all([{}, option].map((o) => queue.put("mixed", { json: 0, ...o })));
    const { priority, group, headers } = await queue.peek(ids[1]);
    assert.deepEqual(
      { priority, group, headers },
      { priority: 7, group: "", headers: {}, ...option },
    );
  }
});

test("a rejection affects only the puts that would be rejected alone", async (t) => {
  const queue = cluster.connect(t);
  await cluster.setPolicy("small", { max_jobs: 70 });
  const puts = numbers(100).map((json) => queue.put("small", { json }));
  puts.push(queue.put("small", { json: "must not overtake", group: "g" }));
  const results = await Promise.allSettled(puts);
  assert.deepEqual(
    results.map(({ reason }) => reason?.name),
    numbers(101).map((number) => (number < 70 ? undefined : "TubeFull")),
  );
});

test("prefetched jobs run in order, and are deleted together", async (t) => {
  const proxy = await startProxy(t, cluster);
  const { client } = proxy;
  await Promise.all(numbers(3).map(() => client.putMany("short", payloads(1000))));
  const seen = [];
  client.work("short", (job) => void seen.push(job.json), { concurrency: 4, prefetch: 128 });
  await until(() => seen.length === 3000);
  assert.deepEqual(
    seen,
    numbers(3).flatMap(() => numbers(1000)),
  );
  // The first 1,000 are sent at once.
  assert.ok(count(proxy, DELETE) <= 1000 + 2000 / 3, `${count(proxy, DELETE)} deletes`);
  assert.ok(proxy.operations.some(([tag, , , credit]) => tag === 4 && credit > 4));
});

test("jobs that end together share a delete, and each keeps its own result", async (t) => {
  const proxy = await startProxy(t, cluster);
  const ids = await proxy.client.putMany("results", payloads(20));
  const toResult = (number) => (number === 7 ? ["x".repeat(5000)] : number);
  const { promise, resolve } = Promise.withResolvers();
  const handle = async ({ json }) => {
    if (json === 19) resolve();
    await promise;
    return toResult(json);
  };
  proxy.client.work("results", handle, { concurrency: 20 });
  const ends = await Promise.all(ids.map((id) => proxy.client.wait(id)));
  assert.deepEqual(
    ends.map(({ json }) => json),
    numbers(20).map(toResult),
  );
  assert.equal(count(proxy, DELETE), 2);
});

test("a tube with max_attempts=1 is not prefetched", async (t) => {
  const proxy = await startProxy(t, cluster);
  await cluster.setPolicy("once", { max_attempts: 1 });
  const ids = await proxy.client.putMany("once", payloads(200));
  proxy.client.work("once", () => {});
  await proxy.client.wait(ids.at(-1));
  assert.ok(proxy.operations.every(([tag, , , credit]) => tag !== 4 || credit <= 1));
});

test("a put is a follow-up while a worker of a further session has a job", async (t) => {
  const { client, operations } = await startProxy(t, cluster);
  for (const number of numbers(16)) client.work(`idle-${number}`, () => {});
  client.work("further", () => client.put("followed", { json: 1 }));
  await client.wait(await client.put("further", { json: 1 }));
  const claims = operations.filter(([tag]) => tag === PUT).map((put) => put[IS_FOLLOW_UP]);
  assert.deepEqual(claims, [undefined, true]);
});
