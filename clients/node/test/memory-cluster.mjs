/** A cluster with one job and its children, for real attempts in simulated time. */

import { setImmediate as nextTurn } from "node:timers/promises";
import { Attempt } from "../dist/attempt.js";
import { Refused } from "../dist/errors.js";
import { encodePolicy } from "../dist/policies.js";

const [DELETE, RELEASE, FAIL, DEAD_LETTER, POLICY] = [6, 7, 8, 23, 27];
const [CHECKPOINT, WAIT, CHECKPOINTS] = [32, 36, 48];
const [MAX_ATTEMPTS, BACKOFF_MS] = [3, 40];
const MAX_TIME_MS = 120_000;

/** Replaces the timers and the clock of the process while it runs. */
class Timers {
  now = 1;
  #due = [];

  after(delayMs, call) {
    const timer = { at: this.now + Math.max(0, delayMs), call };
    this.#due.splice(this.#due.findLastIndex(({ at }) => at <= timer.at) + 1, 0, timer);
    return timer;
  }

  async runUntil(isDone) {
    const { setTimeout, clearTimeout, setImmediate } = globalThis;
    const { random } = Math;
    globalThis.setTimeout = (call, delayMs) => this.after(Math.max(1, delayMs), call);
    globalThis.setImmediate = (call) => this.after(0, call);
    globalThis.clearTimeout = (timer) => timer && Object.assign(timer, { call: undefined });
    [performance.now, Math.random] = [() => this.now, () => 0.5];
    try {
      while (!isDone() && this.#due.length && this.now < MAX_TIME_MS) {
        const { at, call } = this.#due.shift();
        if (!call) continue;
        this.now = at;
        call();
        await nextTurn();
      }
    } finally {
      Object.assign(globalThis, { setTimeout, clearTimeout, setImmediate });
      Math.random = random;
      delete performance.now;
    }
  }
}

export class MemoryCluster {
  /** The end of the job: `done`, `cancelled` or `dead`, and its error. */
  outcome = "";
  error = "";
  checkpoints = new Map();
  warnings = [];
  /** The tag of the operation that has ended the last attempt. */
  lastChange;
  /** The number of points so far at which a worker could crash. */
  points = 0;
  #timers = new Timers();
  #children = [];
  #failures = 0;
  #isCancelled = false;
  #attempt;
  #delay;

  /** The worker crashes at the point `crashAt`. A message takes `latencyMs`. */
  constructor(handler, { crashAt = -1, latencyMs = 1, delivery = {}, storesTries = true } = {}) {
    Object.assign(this, { handler, crashAt, latencyMs, delivery, storesTries });
  }

  async run(events, isDone = () => this.outcome) {
    for (const [ms, type, value] of events)
      this.#timers.after(ms, () => this.#receive(type, value));
    this.#timers.after(0, () => this.#deliver());
    await this.#timers.runUntil(isDone);
  }

  /** Pass a point at which the worker can crash. Return whether `job` is still reserved. */
  survives(job) {
    if (this.isReserved(job) && this.points++ === this.crashAt) {
      this.#failures = Math.min(this.#failures + 1, MAX_ATTEMPTS - 1);
      this.#release(BACKOFF_MS);
    }
    return this.isReserved(job);
  }

  isReserved({ token }) {
    return this.#attempt?.reservation.token === token;
  }

  get #pendingCount() {
    return this.#children.filter(({ outcome }) => outcome === "pending").length;
  }

  #deliver() {
    const reservation = {
      ...{ id: 1, token: Symbol(), tube: "t", body: Buffer.from("1"), headers: [] },
      ...{ failures: this.#failures, isLastAttempt: this.#failures + 1 >= MAX_ATTEMPTS },
      ...{ checkpoints: this.checkpoints.size, children: { pending: this.#pendingCount } },
      ...{ needsCleanup: this.#isCancelled, ...this.delivery },
    };
    const later = (call) =>
      this.#timers.after(this.latencyMs, () => this.survives(reservation) && call());
    const send = (request, done) =>
      later(() => {
        const fields = request.fields();
        const isTry = fields[0] === CHECKPOINT && /^(start|error)/.test(fields[2]);
        const isRefused = isTry && !this.storesTries;
        const reply = isRefused ? new Refused("too old") : request.parse(this.#apply(fields));
        later(() => done(reply));
      });
    const report = (_, change) => later(() => this.#end(change.fields(), reservation));
    const ignore = () => {};
    const subscription = { send, report, free: ignore, forget: ignore, isHeld: () => true };
    const error = ({ message }) => this.warnings.push(message);
    const host = { subscription, tubes: [], handler: this.handler, failed: ignore, error };
    [this.#attempt, this.#delay] = [new Attempt(host, reservation), undefined];
    this.#attempt.callHandler();
  }

  #apply([tag, ...fields]) {
    const { now } = this.#timers;
    switch (tag) {
      case CHECKPOINT:
        return this.#write(...fields);
      case CHECKPOINTS: {
        const all = [...this.checkpoints].map(([name, { at, body }]) => [
          name,
          now - at,
          0,
          0,
          body,
        ]);
        return [0, all.slice(fields[1]), all.length, !this.#isCancelled && now % 500 < 400];
      }
      case WAIT:
        return [0, this.#children[fields[0] - 2].outcome, "t", 0, Buffer.from("1"), "failed"];
      case POLICY:
        return [0, [[0, 0, encodePolicy({ maxAttempts: MAX_ATTEMPTS, backoff: [BACKOFF_MS] })]]];
      default:
        throw new Error(`unexpected request ${tag}`);
    }
  }

  #write(_job, name, body, put, resetsAttempts) {
    const isLast = () => this.#failures + 1 >= MAX_ATTEMPTS;
    const stored = this.checkpoints.get(name);
    if (stored) return [0, !put && stored.body.equals(body), 0, isLast(), 0];
    const child = put ? this.#putChild(JSON.parse(put[2][0][3])) : 0;
    this.checkpoints.set(name, {
      at: this.#timers.now,
      body: put ? Buffer.from(`${child}`) : body,
    });
    if (resetsAttempts) this.#failures = 0;
    return [0, true, child, isLast(), this.checkpoints.size];
  }

  #putChild({ ms, fails }) {
    const child = { outcome: "pending" };
    this.#timers.after(ms, () => {
      if (child.outcome === "pending") child.outcome = fails ? "dead" : "done";
      if (this.#delay?.until && this.#isOver(this.#delay.until)) this.#release(0);
    });
    return this.#children.push(child) + 1;
  }

  #isOver([, seen, children, , childIds]) {
    const hasEnded = (id) => this.#children[id - 2].outcome !== "pending";
    return (
      this.checkpoints.size > seen || (children && !this.#pendingCount) || childIds.some(hasEnded)
    );
  }

  #end([tag, , ...fields], { needsCleanup }) {
    const until = { [RELEASE]: fields[3], [FAIL]: fields[6] }[tag];
    this.lastChange = tag;
    if (tag === DELETE) {
      this.outcome = needsCleanup ? "cancelled" : "done";
    } else if (this.#isCancelled && !needsCleanup) {
      this.#release(0);
    } else if (until) {
      this.#release(this.#isOver(until) ? 0 : fields[0], until);
    } else if (tag === RELEASE) {
      this.#release(fields[0] ?? 0);
    } else if (tag === DEAD_LETTER || ++this.#failures >= MAX_ATTEMPTS) {
      [this.outcome, this.error] = ["dead", fields[tag === FAIL ? 1 : 0]];
    } else {
      this.#release(BACKOFF_MS);
    }
  }

  #release(delayMs, until) {
    clearTimeout(this.#delay);
    this.#attempt = undefined;
    this.#delay = Object.assign(
      this.#timers.after(delayMs, () => this.#deliver()),
      { until },
    );
  }

  #receive(type, value) {
    const attempt = this.#attempt;
    const notify = (call) => attempt && this.#timers.after(this.latencyMs, call);
    if (type === "cancel") {
      this.#isCancelled = true;
      for (const child of this.#children)
        if (child.outcome === "pending") child.outcome = "cancelled";
      notify(() => attempt.abort("cancelled"));
      if (this.#delay) this.#release(0);
      return;
    }
    let name = `signal:${type === "signal" ? value : "inbox"}`;
    for (let slot = 2; type === "message" && this.checkpoints.has(name); slot++) {
      name = `signal#${slot}:inbox`;
    }
    this.#write([], name, Buffer.from(JSON.stringify(value)));
    const { size } = this.checkpoints;
    notify(() => attempt.signalStored(size));
    if (this.#delay?.until) this.#release(0);
  }
}
