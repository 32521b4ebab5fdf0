/** The orders of orders.mjs in a secure cluster, while its workers and nodes fail. */

import assert from "node:assert/strict";
import fs from "node:fs";
import path from "node:path";
import { after, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Cluster, startProgram, until, WAIT_MS } from "./cluster.mjs";

const ORDERS = 1000;
const ORDER_INTERVAL_MS = 20;

const cluster = await Cluster.start({ size: 3, isSecure: true });
after(() => cluster.stop());
const url = await cluster.addUser("store --role tasks");
const log = path.join(cluster.directory, "events.jsonl");
const mark = (type) => fs.appendFileSync(log, `${JSON.stringify({ type })}\n`);

class Store {
  version = 1;
  /** The numbers of the orders whose signals were answered, and of those that were accepted. */
  answered = new Set();
  accepted = new Set();

  constructor(t) {
    this.t = t;
    this.queue = cluster.connect(t, {}, url);
    this.workers = [this.startWorker(), this.startWorker()];
    this.startApprover();
  }

  startWorker() {
    const env = { ...process.env, RAFTD_URL: url };
    return startProgram(this.t, ["test/orders.mjs", String(this.version), log], { env });
  }

  startApprover() {
    const approve = async ({ json: { id, number } }) => {
      if (await this.queue.sendSignal(id, "approval", { json: number })) this.accepted.add(number);
      this.answered.add(number);
    };
    this.approver = this.queue.work("store.request", approve, { concurrency: 32 });
  }

  async replaceWorker(signal) {
    const worker = this.workers.shift();
    worker.kill(signal);
    assert.equal(await worker.status, signal === "SIGTERM" ? 0 : signal, worker.output);
    this.workers.push(this.startWorker());
  }
}

const killWorker = (store) => store.replaceWorker("SIGKILL");

async function killLeader() {
  const { status } = await until(async () => {
    const nodes = JSON.parse(await cluster.raftd("status --json"));
    return nodes.find(({ status }) => status.role === "leader");
  });
  await cluster.kill(status.node);
  await cluster.startNode(status.node);
}

async function deploy(store) {
  store.version = 2;
  for (const _ of [...store.workers]) await store.replaceWorker("SIGTERM");
}

/** The workers go on after the backup, and then find themselves in the restored cluster. */
async function restore(store) {
  await store.approver.stop(); // a restore would undo its answers
  mark("backup");
  await cluster.raftd("backup jobs.raftd");
  await sleep(500);
  await Promise.all(cluster.ids.map((id) => cluster.kill(id)));
  fs.rmSync(path.join(cluster.directory, "data"), { recursive: true });
  await cluster.raftd("restore jobs.raftd --config cluster.yaml --node 1");
  mark("restore");
  await cluster.startNode(1);
  store.startApprover();
  for (const id of [2, 3]) {
    await cluster.startNode(id, "--join", `127.0.0.1:${cluster.nodes[1].client}`);
  }
  const countVoters = async () => (await cluster.raftd("member list")).match(/ voter /g).length;
  await until(async () => (await countVoters()) === 3);
}

/** Check that no stored step has run again or changed. Return the stored steps, and all runs. */
function checkSteps() {
  const events = fs.readFileSync(log, "utf8").trim().split("\n").map(JSON.parse);
  const [stored, runs] = [new Map(), []];
  let mayBeUndone = false;
  for (const { type, key, nonce } of events) {
    if (type === "backup" || type === "restore") {
      mayBeUndone = type === "backup";
    } else if (type === "ran") {
      assert.ok(!stored.has(key), `step ${key} has run again`);
      runs.push(key);
    } else {
      assert.equal(stored.get(key) ?? nonce, nonce, `step ${key} has changed`);
      if (!mayBeUndone) stored.set(key, nonce);
    }
  }
  return { stored, runs, seen: new Set(events.filter((e) => e.nonce).map((e) => e.key)) };
}

test("1,000 orders are correct through crashes, a deployment and a restore", async (t) => {
  const store = new Store(t);
  const { queue, accepted, answered } = store;
  const policy = { maxAttempts: 20, backoff: [50], retainMs: 3_600_000, history: true };
  for (const tube of ["store.order", "store.pack"]) await queue.setPolicy(tube, policy);

  const crashes = [killWorker, killLeader, killWorker];
  const faults = [...crashes, deploy, killLeader, restore, ...crashes, killWorker];
  const ids = [];
  for (const fault of faults) {
    for (let count = 0; count < ORDERS / faults.length; count++) {
      const json = ids.length;
      ids.push(await queue.put("store.order", { json, idempotencyKey: `${json}` }));
      await sleep(ORDER_INTERVAL_MS);
    }
    await fault(store);
  }
  const ends = await Promise.all(ids.map((id) => queue.wait(id, { timeoutMs: WAIT_MS })));
  await until(() => answered.size === ORDERS);

  const { stored, runs, seen } = checkSteps();
  const children = [];
  for (const [number, { outcome, error, body }] of ends.entries()) {
    assert.equal(outcome, "done", error);
    const { versions, ...receipt } = JSON.parse(body);
    const labels = ["tea", "cake"].map((item) => ({ item, number }));
    const failure = (number % 7 === 0 && "sold out") || (number % 11 === 0 && "no address");
    const approved = { approval: number, ...(failure ? { error: failure } : { labels }) };
    assert.deepEqual(receipt, accepted.has(number) ? approved : {}, `order ${number}`);
    const [last, other] = receipt.labels ? ["ship", "refund"] : ["refund", "ship"];
    assert.ok(
      seen.has(`${number} ${last}`) && !stored.has(`${number} ${other}`),
      `order ${number}`,
    );
    if (accepted.has(number)) children.push(...labels.map((label) => JSON.stringify(label)));
  }
  const find = (options) => Array.fromAsync(queue.findJobs("store.pack", options));
  const packed = [...(await find({ outcome: "any" })), ...(await find())];
  assert.deepEqual(packed.map((job) => job.text).sort(), children.sort());

  const figures = {
    accepted: accepted.size,
    timedOut: ORDERS - accepted.size,
    refunded: ends.filter(({ json }) => !json.labels).length,
    acrossDeployment: ends.filter(({ json }) => json.versions[0] !== json.versions[1]).length,
    children: children.length,
    steps: seen.size,
    repeatedRuns: runs.length - seen.size,
  };
  t.diagnostic(JSON.stringify(figures));
  for (const [name, count] of Object.entries(figures)) assert.ok(count > 0, name);
});
