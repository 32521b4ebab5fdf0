import assert from "node:assert/strict";
import { after, test } from "node:test";
import { Client, KeyReused, NotFound, Retry, Snooze, TimedOut, TooLarge, Unreachable } from "raftd";
import { Cluster, startProgram } from "./cluster.mjs";

const cluster = await Cluster.start();
after(() => cluster.stop());

test("a put stores its payload and options", async (t) => {
  const queue = cluster.connect(t);
  const options = { priority: 3, group: "g", headers: { tenant: "7" } };
  const id = await queue.put("options", { json: { a: "👍" }, delayMs: 60_000.5, ...options });
  const { json, state, priority, group, headers, leftMs } = await queue.peek(id);
  assert.deepEqual([json, state, { priority, group, headers }], [{ a: "👍" }, "delayed", options]);
  assert.ok(leftMs > 0 && leftMs <= 60_001);

  const body = new Uint8Array([0, 255]);
  const pending = queue.put("options", { body, copyTo: ["copy"] });
  body.fill(1);
  assert.deepEqual([...(await queue.peek((await pending) + 1)).body], [0, 255]);
  assert.equal((await queue.stats("copy")).ready, 1);
  await assert.rejects(queue.put("absent", { json: 1, onlyExisting: true }), NotFound);
});

test("a negative delay counts as none", async (t) => {
  const [queue, past] = [cluster.connect(t), { delayMs: -5 }];
  assert.equal((await queue.peek(await queue.put("past", { json: 1, ...past }))).state, "ready");
  assert.deepEqual([new Snooze(past).delayMs, new Retry("now", past).delayMs], [0, 0]);
});

test("putMany is atomic", async (t) => {
  const queue = cluster.connect(t);
  await cluster.setPolicy("atomic", { max_jobs: 3 });
  const [first, second] = await queue.putMany("atomic", [{ json: 1 }, { body: "2" }]);
  assert.equal(second, first + 1);
  await assert.rejects(queue.putMany("atomic", [{ json: 3 }, { json: 4 }]), { name: "TubeFull" });
  assert.deepEqual(await queue.putMany("atomic", []), []);
  assert.equal((await queue.stats("atomic")).ready, 2);
});

test("keys prevent duplicates", async (t) => {
  const queue = cluster.connect(t);
  const id = await queue.put("keys", { json: 1, idempotencyKey: "k" });
  assert.equal(await queue.put("keys", { json: 1, idempotencyKey: "k" }), id);
  await assert.rejects(queue.put("other", { json: 1, idempotencyKey: "k" }), KeyReused);

  const unique = await queue.put("keys", { json: "old", unique: "u" });
  assert.equal(await queue.put("keys", { json: "ignored", unique: "u" }), unique);
  await queue.put("keys", { json: "new", unique: { key: "u", replace: true } });
  assert.equal((await queue.peek(unique)).json, "new");
});

test("a job that is too large is rejected, and the client continues", async (t) => {
  const queue = cluster.connect(t);
  for (const size of [(1 << 20) + 1, 20 << 20]) {
    await assert.rejects(queue.put("large", { body: Buffer.alloc(size) }), TooLarge);
  }
  const id = await queue.put("large", { body: Buffer.alloc(1 << 20, 7) });
  assert.ok((await queue.peek(id)).body.equals(Buffer.alloc(1 << 20, 7)));
});

test("wait ends with the job, its timeout, its signal or the client", async (t) => {
  const queue = cluster.connect(t);
  const [first, second] = await queue.putMany("wait", [{ json: 1 }, { json: 2 }]);
  await assert.rejects(queue.wait(first, { timeoutMs: 20 }), TimedOut);
  await assert.rejects(queue.wait(first, { signal: AbortSignal.timeout(20) }), {
    name: "TimeoutError",
  });
  await assert.rejects(queue.wait(1e9), NotFound);

  const waits = Array.from({ length: 1500 }, () => queue.wait(first)); // more than a node holds
  assert.deepEqual([await queue.cancel(first), await queue.cancel(first)], [true, false]);
  assert.ok((await Promise.all(waits)).every(({ outcome }) => outcome === "cancelled"));
  await Promise.all([assert.rejects(queue.wait(second), /closed/), queue.close()]);
});

test("reading an empty result or body as JSON names the cause", async (t) => {
  const queue = cluster.connect(t);
  const assertFails = (content, message) =>
    assert.throws(() => content.json, { name: "SyntaxError", message });
  const id = await queue.put("empty", { body: "" });
  assertFails(await queue.peek(id), /the body is empty/);
  await queue.cancel(id);
  assertFails(await queue.wait(id), `job ${id} has no result: its outcome is "cancelled"`);

  queue.work("empty", (job) => job.json);
  const run = async (json) => queue.wait(await queue.put("empty", { json }));
  assertFails(await run(null), /returned nothing/);
});

test("a signal of another implementation works", async (t) => {
  const [queue, listeners] = [cluster.connect(t), new Set()];
  const signal = {
    aborted: false,
    addEventListener: (_, listener) => listeners.add(listener),
    removeEventListener: (_, listener) => listeners.delete(listener),
  };
  const pending = queue.wait(await queue.put("signal", { json: 1, signal }), { signal });
  signal.aborted = true;
  for (const listener of listeners) listener();
  await assert.rejects(pending, { name: "AbortError" });
  await assert.rejects(queue.put("signal", { json: 2, signal }), { name: "AbortError" });
  assert.deepEqual([listeners.size, (await queue.stats("signal")).ready], [0, 1]);
});

test("close waits for pending puts, and rejects later calls", async (t) => {
  const queue = cluster.connect(t);
  const pending = queue.put("close", { json: 1 });
  await queue[Symbol.asyncDispose]();
  assert.ok(await pending);
  await assert.rejects(queue.put("close", { json: 2 }), Unreachable);
});

test("invalid arguments are named", async (t) => {
  const queue = cluster.connect(t);
  for (const [options, message] of [
    [{ json: 1, delay: 5 }, /unknown option delay/],
    [{}, /either json or body/],
    [{ json: () => {} }, /json is a function/],
    [{ body: 5 }, /body must be a string/],
    [{ json: 1, delayMs: Number.NaN }, /delayMs must be/],
    [{ json: 1, priority: 0.5 }, /priority must be/],
    [{ json: 1, headers: { n: 1 } }, /n must be a string/],
    [{ json: 1, headers: new Map([["a", "b"]]) }, /headers must be a plain object/],
    [{ json: 1, headers: new Headers({ a: "b" }) }, /headers must be a plain object/],
    [{ json: 1, unique: 12 }, /unique must be a string or an object/],
    [{ json: 1, unique: "👍"[0] }, /unique must be valid Unicode/],
    [{ json: 1, signal: { throwIfAborted() {} } }, /signal must be an AbortSignal/],
  ]) {
    await assert.rejects(queue.put("invalid", options), { name: "TypeError", message });
  }
  assert.equal(await queue.stats("invalid"), undefined);
  for (const options of [60_000, { delay: 1 }, { delayMs: Number.NaN }, { delayMs: "1" }, {}]) {
    assert.throws(() => new Snooze(options), TypeError);
    assert.throws(() => new Retry("later", options), TypeError);
  }
  assert.throws(() => queue.work("a b", () => {}), /tube name/);
  assert.throws(() => queue.work("a", () => {}, { concurrency: 0 }), /concurrency must be/);
});

test("an invalid URL is rejected without showing its secrets", () => {
  const urls = ["redis://a", "raftd://u:secret@a", "raftd://a?token=secret", "raftd://a?secret"];
  for (const url of [...urls, "raftd://a:0", "raftd://a?ca=secret", "raftd://"]) {
    assert.throws(
      () => new Client(url),
      ({ message }) => /URL/.test(message) && !message.includes("secret"),
    );
  }
});

test("fake timers do not stop the client", async (t) => {
  const program = startProgram(
    t,
    `import { Client } from "raftd";
     const queue = new Client("${cluster.url}");
     for (const name of ["setImmediate", "setInterval", "setTimeout"]) globalThis[name] = () => {};
     console.log(await queue.put("fake", { json: 1 }) > 0);`,
  );
  assert.deepEqual([await program.status, program.output], [0, "true\n"]);
});

test("a pending call keeps the process alive, and an idle client does not", async (t) => {
  const program = startProgram(
    t,
    `import { Client } from "raftd";
     new Client("${cluster.url}").put("idle", { json: 1 }).then(() => console.log("put"));`,
  );
  assert.deepEqual([await program.status, program.output], [0, "put\n"]);
});
