// An application of Node.js. It reads calls as `serve.py` does.

import fs from "node:fs";
import http from "node:http";
import readline from "node:readline";
import { Client } from "../../../clients/node/dist/index.mjs";

const all = JSON.parse(fs.readFileSync("orders.json"));
const repeat = (count, create) => Array.from({ length: count }, (_, index) => create(index));
const listJobs = (count) => repeat(count, (index) => ({ json: { order: all[index % all.length] } }));
const queue = new Client();
const clients = [];
const agent = new http.Agent({ keepAlive: true });

/** Send `count` jobs from concurrent loops, each of which waits for one put at a time. */
async function putInLoops(puts, count) {
  const jobs = listJobs(count);
  const loop = async (put) => {
    while (jobs.length) await put(jobs.pop());
  };
  await Promise.all(puts.map(loop));
}

function post(url, job) {
  return new Promise((resolve, reject) => {
    const options = { method: "POST", agent, headers: { "Content-Type": "application/json" } };
    const request = http.request(url, options, (response) => {
      response.resume().on("end", response.statusCode === 201 ? resolve : reject);
    });
    request.on("error", reject).end(JSON.stringify(job));
  });
}

const functions = {
  putEach: (count) => putInLoops([(job) => queue.put("orders", job)], count),
  putConcurrently: (count) => Promise.all(listJobs(count).map((job) => queue.put("orders", job))),
  putFromClients(loops, count) {
    while (clients.length < loops) clients.push(new Client());
    const puts = repeat(loops, (index) => (job) => clients[index].put("orders", job));
    return putInLoops(puts, count);
  },
  postFromClients: (loops, count, url) =>
    putInLoops(
      repeat(loops, () => (job) => post(url, job)),
      count,
    ),
  startWorkers() {
    queue.work("orders", (job) => job.json.order.items.length);
    queue.work("steps", async (job) => {
      for (const { json } of listJobs(job.json)) await job.step("count", () => json.order.items.length);
    });
  },
  runSteps: async (count) => queue.wait(await queue.put("steps", { json: count })),
};

for await (const line of readline.createInterface({ input: process.stdin })) {
  const [name, ...args] = JSON.parse(line);
  await functions[name](...args);
  console.log();
}
process.exit();
