import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Cluster, startProgram, until } from "./cluster.mjs";

const MINUTES = Number(process.env.SOAK_MINUTES ?? 60);
const TUBE = "shop.soak";
/** One leaked object of 100 bytes for each job would exceed this. */
const MAX_GROWTH_BYTES = 1 << 20;
/** Machine code counts as heap, and V8 would keep adding it as more functions become hot. */
const FLAGS = ["--no-opt", "--no-maglev", "--no-sparkplug", "--expose-gc", "--input-type=module"];

/** Every kind of outcome occurs. On SIGUSR2, the worker prints its memory. */
const WORKER = `
  import { Client, Retry, Snooze } from "raftd";
  const snoozed = new Set();
  new Client()
    .work("${TUBE}", async (job) => {
      const kind = job.json % 10;
      job.signal.addEventListener("abort", () => {});
      if (kind === 0 && job.attempt === 1) throw new Retry("again", { delayMs: 10 });
      if (kind === 1 && !snoozed.delete(job.id)) {
        snoozed.add(job.id);
        throw new Snooze({ delayMs: 10 });
      }
      if (kind === 2) job.addSuccessor("${TUBE}", { json: 9 });
      if (kind === 3) job.reportProgress(0.5);
      if (kind < 5) await new Promise((resolve) => setTimeout(resolve, 20));
      return kind === 4 ? { kind } : undefined;
    }, { concurrency: 16 })
    .on("failed", () => {})
    .on("error", () => {});
  process.on("SIGUSR2", () => {
    gc();
    const { heapUsed, external, rss } = process.memoryUsage();
    console.log(JSON.stringify({ used: heapUsed + external, rss }));
  });
`;

test(`a worker's memory is flat while a node is killed each minute for ${MINUTES} minutes`, async (t) => {
  const cluster = await Cluster.start({ size: 3, isSecure: true });
  t.after(() => cluster.stop());
  const env = { ...process.env, RAFTD_URL: cluster.url };
  const worker = startProgram(t, [...FLAGS, "--eval", WORKER], { env });
  const producer = cluster.connect(t);
  let count = 0;
  const produce = async (seconds) => {
    for (const end = Date.now() + 1000 * seconds; Date.now() < end; await sleep(1000)) {
      await Promise.all(Array.from({ length: 20 }, () => producer.put(TUBE, { json: count++ })));
    }
  };

  for (let minute = 0; minute < MINUTES; minute++) {
    const node = cluster.ids[minute % cluster.ids.length];
    await Promise.all([produce(10), cluster.kill(node)]);
    await Promise.all([produce(50), cluster.startNode(node)]);
    worker.kill("SIGUSR2");
  }
  await until(async () => {
    const { ready, reserved, delayed } = await producer.stats(TUBE);
    return ready + reserved + delayed === 0 && worker.output.split("\n").length > MINUTES;
  });

  const samples = worker.output.trim().split("\n").map(JSON.parse);
  const findLowest = (from, name) =>
    Math.min(...samples.slice(from, from + MINUTES / 6).map((sample) => sample[name]));
  // The first sixth is left out, because V8 compiles each function to bytecode at its first call.
  const [early, late] = [MINUTES / 6, (5 * MINUTES) / 6];
  for (const name of ["used", "rss"]) {
    t.diagnostic(`${name}: ${findLowest(early, name)} bytes, then ${findLowest(late, name)}`);
  }
  t.diagnostic(`KiB used, by minute: ${samples.map((sample) => sample.used >> 10).join(" ")}`);
  t.diagnostic(`${count} jobs were put`);
  assert.ok(findLowest(late, "used") - findLowest(early, "used") < MAX_GROWTH_BYTES);
});
