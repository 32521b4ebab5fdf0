/** A node for the tests of steps. */

import { after } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Cluster, until } from "./cluster.mjs";

export const cluster = await Cluster.start();
after(() => cluster.stop());

export const DAY_MS = 86_400_000;
export const POLICY = { maxAttempts: 2, backoff: [0], retainMs: 600_000 };
let lastTube = 0;

/** A worker on a tube of its own, with the steps that have run and the events that followed. */
export class Scenario {
  tube = `steps-${++lastTube}`;
  childTube = `${this.tube}-child`;
  effects = [];
  events = [];
  warnings = [];
  /** The number of times that each step fails. */
  failures = {};

  constructor(t, options) {
    this.queue = cluster.connect(t, options);
  }

  run(name) {
    this.effects.push(name);
    if (this.count(name) <= (this.failures[name] ?? 0)) throw new Error(`${name} is down`);
    return name.toUpperCase();
  }

  count(name) {
    return this.effects.filter((each) => each === name).length;
  }

  step(job, name, delayMs = 0) {
    return job.step(name, () => sleep(delayMs).then(() => this.run(name)));
  }

  async start(handler, policy = {}, options = {}) {
    for (const tube of [this.tube, this.childTube]) {
      await this.queue.setPolicy(tube, { ...POLICY, ...policy });
    }
    this.id = await this.queue.put(this.tube, { json: ["a", "b"], ...options });
    this.work(handler);
  }

  /** A single slot serves the job and its children, so a wait must free it. */
  work(handler) {
    const dispatch = (job) =>
      job.tube === this.tube ? handler(job) : JSON.stringify(this.run(job.json));
    this.worker = this.queue.work([this.tube, this.childTube], dispatch);
    this.worker.on("error", (error) => this.warnings.push(error.message));
    for (const event of ["completed", "suspended", "failed", "dead"]) {
      this.worker.on(event, (job) => job.id === this.id && this.events.push(event));
    }
  }

  awaits(name) {
    return until(async () => {
      const job = await this.queue.peek(this.id);
      return job.awaits === name && job;
    });
  }

  /** Return the result, or the error of a dead job. */
  async end() {
    const end = await this.queue.wait(this.id);
    await until(() => this.events.at(-1) === (end.outcome === "done" ? "completed" : "dead"));
    return end.outcome === "done" ? end.body.length && end.json : end.error;
  }

  async names() {
    return (await Array.fromAsync(this.queue.checkpoints(this.id))).map(({ name }) => name);
  }
}
