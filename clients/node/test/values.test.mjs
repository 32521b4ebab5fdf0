import assert from "node:assert/strict";
import { once } from "node:events";
import { after, test } from "node:test";
import { Cluster, python } from "./cluster.mjs";

const cluster = await Cluster.start();
after(() => cluster.stop());

test("a body or a signal that JSON would lose is not sent", async (t) => {
  const queue = cluster.connect(t);
  const id = await queue.put("lost", { json: 1 });
  const json = { to: new Set(["ada"]) };
  for (const call of [
    () => queue.put("lost", { json }),
    () => queue.openParent("lost", { json }),
    () => queue.setSchedule("lost", { tube: "lost", json, everyMs: 1000 }),
    () => queue.sendSignal(id, "go", { json }),
  ]) {
    await assert.rejects(call, /^TypeError: json\.to is an instance of Set, .*Array\.from/);
  }
  const many = queue.putMany("lost", [{ json: 1 }, { json }]);
  await assert.rejects(many, /^TypeError: payloads\[1\]\.json\.to is/);
  assert.deepEqual([(await queue.stats("lost")).ready, (await queue.peek(id)).checkpoints], [1, 0]);
});

test("a step whose result JSON would lose makes its job dead", async (t) => {
  const queue = cluster.connect(t);
  queue.work("step", (job) => job.step("prices", () => ({ tea: Number.NaN })));
  const { outcome, error } = await queue.wait(await queue.put("step", { json: 1 }));
  assert.equal(outcome, "dead");
  assert.match(error, /^step "prices": .* result\.tea is NaN/);
});

test("a job whose result JSON would lose is done, and the worker reports an error", async (t) => {
  const queue = cluster.connect(t);
  const worker = queue.work("result", () => [new Map()]);
  const [[error], id] = await Promise.all([
    once(worker, "error"),
    queue.put("result", { json: 1 }),
  ]);
  assert.match(error.message, /result\[0\] is an instance of Map/);
  assert.equal((await queue.wait(id)).outcome, "done");
});

test("a 64-bit integer is exact in a body, a step, a signal, a child and a result", async (t) => {
  const queue = cluster.connect(t);
  for (const tube of ["ids", "echo"]) await queue.setPolicy(tube, { retainMs: 600_000 });
  queue.work("echo", (job) => job.json);
  queue.work("ids", async (job) => {
    const stored = await job.step("next", () => job.json.user + 1n);
    await job.step("send", () => queue.sendSignal(job.id, "id", { json: stored + 1n }));
    const child = await job.spawn("echo", "echo", { json: (await job.waitFor("id")) + 1n });
    return { user: (await child.result()) + 1n, float: 2 ** 60 };
  });
  const output = await python(
    `import sys
from raftd.client import Client
queue = Client(sys.argv[1], timeout=60)
print(queue.wait(queue.put("ids", json={"user": 1234567890123456789}), 60).json)`,
    cluster.url,
  );
  assert.equal(output.trim(), "{'user': 1234567890123456793, 'float': 1.152921504606847e+18}");
});
