import assert from "node:assert/strict";
import fs from "node:fs";
import { after, test } from "node:test";
import * as otel from "@opentelemetry/sdk-trace-node";
import { Snooze } from "raftd";
import { Cluster, python, until } from "./cluster.mjs";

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

test("a Python task receives an object, and a string or null that is encoded as JSON", async (t) => {
  const queue = cluster.connect(t);
  await queue.setPolicy("shop.echo", { retainMs: 600_000 });
  queue.work("shop.echo", ({ json: { value } }) => (value?.a ? value : JSON.stringify(value)));
  const output = await python(
    `import json, sys
from raftd.tasks import App
@App("shop", url=sys.argv[1]).task
def echo(value: dict | str | None) -> dict | str | None: ...
print(json.dumps([echo.put_sync(each).result_sync(timeout=60) for each in ({"a": 1}, "7", None)]))`,
    cluster.url,
  );
  assert.deepEqual(JSON.parse(output), [{ a: 1 }, "7", null]);
});

test("Node.js signals a Python task, and spawns one as its child", async (t) => {
  const queue = cluster.connect(t);
  await queue.setPolicy("mixed.order", { retainMs: 600_000 });
  queue.work("mixed.order", async (job) => {
    const child = await job.spawn("review", "mixed.review", { json: { item: job.json } });
    const json = { by: "Ann" };
    const isSent = await job.step("approve", () =>
      queue.sendSignal(child.id, "approval", { json }),
    );
    return { isSent, review: await child.result().catch((error) => error.error) };
  });
  const ids = await queue.putMany("mixed.order", [{ json: "tea" }, { json: "cake" }]);
  for (const id of ids) await until(async () => (await queue.peek(id)).awaits === "result:review");
  await python(
    `import sys
from dataclasses import dataclass
from raftd.tasks import App, DeadLetter, Signal, step
from raftd.testing import run_tasks
app = App("mixed", url=sys.argv[1])
@dataclass
class Approval:
    by: str
@app.task
async def review(item: str) -> str:
    if item == "cake":
        raise DeadLetter("sold out")
    label = await step("label", lambda: item.upper())
    return f"{label} by {(await Signal('approval', Approval).wait()).by}"
run_tasks(app.url, app, raise_errors=False)`,
    cluster.url,
  );
  for (const [index, review] of ["TEA by Ann", "sold out"].entries()) {
    assert.deepEqual((await queue.wait(ids[index])).json, { isSent: true, review });
  }
});

test("Node.js continues a job that Python has begun", async (t) => {
  const queue = cluster.connect(t);
  const id = await python(
    `import sys
from raftd.tasks import App, DeadLetter, StepFailed, sleep_sync, step_sync
from raftd.testing import run_tasks
app = App("ported", url=sys.argv[1])
def ship() -> None:
    raise DeadLetter("no address")
@app.task
def order() -> None:
    step_sync("charge", lambda: {"payment": 7})
    try:
        step_sync("ship", ship)
    except StepFailed:
        sleep_sync("pause", 86400)
print(order.put_sync().id)
run_tasks(app.url, app)`,
    cluster.url,
  );
  queue.work("ported.order", async (job) => {
    const receipt = await job.step("charge", assert.fail);
    const error = await job.step("ship", assert.fail).catch((failure) => failure.error);
    await job.sleep("pause", 1);
    return { receipt, error };
  });
  assert.equal(await queue.sendSignal(Number(id), "pause"), true);
  const { json } = await queue.wait(Number(id));
  assert.deepEqual(json, { receipt: { payment: 7 }, error: "no address" });
});

test("Python and Node.js write the same checkpoints", async (t) => {
  const queue = cluster.connect(t);
  const output = await python(
    `import sys
from contextlib import suppress
from raftd.client import Client, TimedOut
from raftd.tasks import App, Signal, Snooze, StepFailed, TaskFailed, sleep, step
from raftd.testing import run_tasks
app = App("twin", url=sys.argv[1])
class Error(Exception): ...
errors = [Error("down"), Snooze(0), Error("down"), Error("down")]
def ship() -> None:
    raise errors.pop(0)
@app.task(max_attempts=1)
async def pack() -> None:
    raise Error("sold out")
@app.task
async def label() -> None: ...
@app.task
async def order() -> None:
    for _ in range(2):
        await step.using(keep=True)("status", lambda: "new")
        await Signal("inbox", int, repeats=True).wait(timeout=0)
        await sleep("pause", 0)
    with suppress(StepFailed):
        await step.using(max_attempts=2, backoff=[0])("ship", ship)
    with suppress(TaskFailed):
        await (await pack.spawn("pack")).result()
    with suppress(TimedOut):
        await (await label.using(delay=3600).spawn("label")).wait(timeout=0)
    await Signal("end", int).wait()
print(id := order.put_sync().id)
while Client.shared(app.url).peek(id).awaits != "signal:end":
    run_tasks(app.url, app, raise_errors=False)`,
    cluster.url,
  );
  const [down, ignore] = [new Error("down"), () => {}];
  const errors = [down, new Snooze({ delayMs: 0 }), down, down];
  const order = async (job) => {
    for (const _ of [1, 2]) {
      await job.step("status", () => "new", { keep: true });
      await job.waitFor("inbox", { repeats: true, timeoutMs: 0 });
      await job.sleep("pause", 0);
    }
    const ship = () => Promise.reject(errors.shift());
    await job.step("ship", ship, { maxAttempts: 2, backoff: [0] }).catch(ignore);
    await (await job.spawn("pack", "twin.pack", { json: {} })).result().catch(ignore);
    const label = await job.spawn("label", "twin.label", { json: {}, delayMs: 3_600_000 });
    await label.wait({ timeoutMs: 0 }).catch(ignore);
    await job.waitFor("end");
  };
  queue.work("twin.order", order).on("failed", ignore);
  queue.work("twin.pack", () => Promise.reject(new Error("sold out"))).on("failed", ignore);
  const list = async (id) => {
    await until(async () => (await queue.peek(id)).awaits === "signal:end");
    const all = await Array.fromAsync(queue.checkpoints(id));
    const nameAfter = (key, value) => (key === "after" ? all[value - 1].name : value);
    const toValue = ({ name, text }) =>
      text && !name.startsWith("child") && JSON.parse(text, nameAfter);
    return all.map((each) => [each.name, toValue(each)]);
  };
  const id = await queue.put("twin.order", { json: {} });
  assert.deepEqual(await list(id), await list(Number(output)));
  await queue.sendSignal(Number(output), "end");
  assert.equal((await queue.wait(Number(output))).outcome, "done");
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

/** Return the hooks that the reference shows. */
async function importRecipe() {
  const page = fs.readFileSync(new URL("../../../docs/reference/nodejs-api.md", import.meta.url));
  const [, recipe] = /^## Tracing.*?^```js\n(.*?)^```/ms.exec(page);
  const source = recipe.replace("@opentelemetry/api", (name) => import.meta.resolve(name));
  return (await import(`data:text/javascript,${encodeURIComponent(source)}`)).tracing;
}

test("a trace that begins in Python continues in Node.js, and back", async (t) => {
  const exporter = new otel.InMemorySpanExporter();
  const spanProcessors = [new otel.SimpleSpanProcessor(exporter)];
  new otel.NodeTracerProvider({ spanProcessors }).register();
  const queue = cluster.connect(t, { tracing: await importRecipe() });
  await cluster.setPolicy("traced", { backoff: [0] });
  queue.work("traced", async (job) => {
    if (job.attempt === 1) throw new Error("not yet");
    await queue.put("back", { json: "put" });
    job.addSuccessor("back", { json: "successor" });
  });
  const output = await python(
    `${PRELUDE}
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
trace.set_tracer_provider(TracerProvider())
with trace.get_tracer("test").start_as_current_span("request") as request:
    queue.put("traced", json=1)
print(f"{request.context.trace_id:032x}")
for _ in range(2):
    with queue.reserve("back", timeout=60):
        span = trace.get_current_span()
        print(f"{span.context.trace_id:032x} {span.parent.span_id:016x}")`,
    cluster.url,
  );
  const [traceId, ...continued] = output.trim().split("\n");
  const spans = exporter.getFinishedSpans();
  assert.deepEqual(
    spans.map((span) => [span.name, span.spanContext().traceId, span.status.message]),
    ["Error: not yet", undefined].map((message) => ["process traced", traceId, message]),
  );
  assert.deepEqual(continued, Array(2).fill(`${traceId} ${spans[1].spanContext().spanId}`));
});

test("trace headers yield to those of the program, and to the limits", async (t) => {
  const context = { traceparent: "hook", baggage: "x".repeat(5000), a: "hook" };
  const tracing = { inject: (headers) => Object.assign(headers, context), process() {} };
  const queue = cluster.connect(t, { tracing });
  const full = Object.fromEntries(Array.from({ length: 32 }, (_, number) => [`h${number}`, ""]));
  for (const [headers, expected = headers] of [
    [{ a: "own" }, { a: "own", traceparent: "hook" }],
    [{ traceparent: "own" }],
    [full],
  ]) {
    const id = await queue.put("headers", { json: 1, headers });
    assert.deepEqual((await queue.peek(id)).headers, expected);
  }
  assert.throws(() => cluster.connect(t, { tracing: { inject() {} } }), /a method process/);
});
