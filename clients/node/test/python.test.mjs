import assert from "node:assert/strict";
import { after, test } from "node:test";
import { Cluster, python } from "./cluster.mjs";

const cluster = await Cluster.start();
after(() => cluster.stop());

const PRELUDE = `
import datetime, json, sys
from raftd.client import Client
queue = Client(sys.argv[1], timeout=60)
`;

test("jobs and results pass between Python and Node.js in both directions", async (t) => {
  const queue = cluster.connect(t);
  for (const tube of ["to-node", "to-python"]) await cluster.setPolicy(tube, { retain_s: 600 });
  queue.work("to-node", (job) => ({ node: job.json, headers: job.headers }));
  const id = await queue.put("to-python", { json: { é: [1.5, null] }, headers: { a: "👍" } });
  const output = await python(
    `${PRELUDE}
job = queue.reserve("to-python")
job.delete(json={"python": job.json, "headers": dict(job.headers)})
print(queue.wait(queue.put("to-node", json=job.json, headers=job.headers), 60).text)`,
    cluster.url,
  );
  const [json, headers] = [{ é: [1.5, null] }, { a: "👍" }];
  assert.deepEqual(JSON.parse(output), { node: json, headers });
  assert.deepEqual((await queue.wait(id)).json, { python: json, headers });
});

test("an idempotency key means the same put in Node.js, Python and HTTP", async (t) => {
  const queue = cluster.connect(t);
  const runAt = new Date("2090-01-01T00:00:00.123Z");
  const json = { order: 18, to: "é" };
  const put = (idempotencyKey) => queue.put("keys", { json, runAt, group: "g", idempotencyKey });
  const first = await put("node");
  const output = await python(
    `${PRELUDE}
run_at, body = datetime.datetime.fromisoformat(sys.argv[2]), json.loads(sys.argv[3])
print([queue.put("keys", json=body, run_at=run_at, group="g", key=k) for k in ("node", "python")])`,
    ...[cluster.url, runAt.toISOString(), JSON.stringify(json)],
  );
  assert.deepEqual(JSON.parse(output), [first, await put("python")]);
  const job = { json, run_at: runAt, group: "g" };
  const { ids } = await cluster.http("POST", "tubes/keys/jobs", job, { "Idempotency-Key": "node" });
  assert.deepEqual([ids, (await queue.stats("keys")).delayed], [[first], 2]);
});
