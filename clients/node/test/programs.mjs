/** The interpreter and the checks for tests/packages/tasks/workflow_programs.py. */

import assert from "node:assert/strict";
import fs from "node:fs";
import { ChildFailed, StepFailed, TimedOut } from "raftd";
import { python } from "./cluster.mjs";
import { MemoryCluster } from "./memory-cluster.mjs";

const GENERATOR = new URL("../../../tests/packages/tasks/workflow_programs.py", import.meta.url);
const pause = (ms) => ms && new Promise((resume) => setTimeout(resume, ms));
const isFinal = (error) => error instanceof StepFailed || error instanceof ChildFailed;

export async function generate(first, count) {
  const lines = await python(fs.readFileSync(GENERATOR, "utf8"), `${first}`, `${count}`);
  return lines.trim().split("\n").map(JSON.parse);
}

/** One attempt. A `scope` has the counters of the loops, and the signal that cancels a branch. */
class Interpreter {
  trace = [];
  #lock = Promise.resolve();

  constructor(run, job) {
    Object.assign(this, { run, job });
  }

  async body(statements, scope) {
    const losers = [];
    for (const each of statements) {
      scope.signal.throwIfAborted();
      await this[each.op](each, { ...scope, losers, call: `${each.id}${scope.loops}` });
    }
    await Promise.all(losers);
  }

  async #record({ call }, promise) {
    try {
      const value = await promise;
      this.trace.push(`${call} ${value}`);
      return value;
    } catch (error) {
      if (isFinal(error) || error instanceof TimedOut) this.trace.push(`${call} ${error}`);
      throw error;
    }
  }

  async step({ name, ms, fails, max_attempts: maxAttempts, pause_ms: pauseMs }, scope) {
    const { call, signal } = scope;
    if (pauseMs) await pause(pauseMs);
    const effect = async () => {
      const count = this.run.stepRan(this, call, maxAttempts);
      await pause(ms);
      this.run.cluster.survives(this.job);
      if (count <= fails) throw new RangeError(`${call} is down`);
      return call;
    };
    const step = this.job.step(name, effect, { maxAttempts: maxAttempts ?? undefined, signal });
    const value = await this.#record(scope, step);
    this.run.expect(value === call, `step ${call} has returned ${value}`);
  }

  sleep({ name, ms }, scope) {
    return this.#record(scope, this.job.sleep(name, ms, { signal: scope.signal }));
  }

  wait({ name, ms }, scope, repeats = false) {
    const options = { timeoutMs: ms, signal: scope.signal, repeats };
    return this.#record(scope, this.job.waitFor(name, options));
  }

  receive({ ms }, scope) {
    return this.wait({ name: "inbox", ms }, scope, true);
  }

  async child({ name, ms, fails, timeout_ms: timeoutMs }, scope) {
    const child = await this.job.spawn(name, "child", { json: { ms, fails } });
    const { signal } = scope;
    const end = timeoutMs === null ? child.result({ signal }) : child.wait({ timeoutMs, signal });
    await this.#record(scope, end).catch((error) => {
      if (!(error instanceof TimedOut)) throw error;
    });
  }

  /** Start the branches. `cancel` ends them, and waits for their clean-ups. */
  #start(branches, scope) {
    const controller = new AbortController();
    const abort = () => controller.abort();
    scope.signal.addEventListener("abort", abort);
    const signal = controller.signal;
    const ends = branches.map((body, index) =>
      this.body(body, { ...scope, signal }).then(() => index),
    );
    return { ends, cancel: () => abort() ?? Promise.allSettled(ends) };
  }

  async all({ branches, is_group: isGroup }, scope) {
    const { ends, cancel } = this.#start(branches, scope);
    await Promise.all(ends).finally(() => isGroup && cancel());
  }

  async race({ branches, cancels }, scope) {
    const { ends, cancel } = this.#start(branches, scope);
    await this.#record(scope, Promise.race(ends)).finally(() => cancels && cancel());
    if (!cancels) scope.losers.push(...ends);
  }

  async try({ body, handler, cleanup }, scope) {
    try {
      await this.body(body, scope);
    } catch (error) {
      if (!isFinal(error)) throw error;
      await this.body(handler, scope);
    } finally {
      const { signal } = new AbortController();
      if (cleanup.length) await this.job.cleanUp(() => this.body(cleanup, { ...scope, signal }));
    }
  }

  async loop({ count, body }, scope) {
    for (let round = 0; round < count; round++) {
      await this.body(body, { ...scope, loops: `${scope.loops}.${round}` });
    }
  }

  async lock({ body }, scope) {
    const turn = this.#lock.then(() => this.body(body, scope));
    this.#lock = turn.catch(() => {});
    await turn;
  }
}

/** One run of a program, through all its attempts. */
class Run {
  problems = [];
  /** The trace of the last attempt, and the traces before each run of a step. */
  trace = [];
  prefixes = [];
  counts = new Map();

  constructor({ seed, body }, crashAt) {
    const handler = (job) => {
      const interpreter = new Interpreter(this, job);
      this.trace = interpreter.trace;
      return interpreter.body(body, { loops: "", signal: new AbortController().signal });
    };
    this.cluster = new MemoryCluster(handler, { crashAt, latencyMs: 1 + 2 * (seed % 3) });
    // With this many checkpoints, the job stays in its worker during most short waits.
    for (let number = 0; seed % 2 && number < 100; number++) {
      this.cluster.checkpoints.set(`signal:unread-${number}`, { at: 0, body: Buffer.from("1") });
    }
  }

  expect(condition, problem) {
    if (!condition) this.problems.push(problem);
  }

  stepRan({ job, trace }, call, maxAttempts) {
    if (!this.cluster.isReserved(job)) return 0;
    const count = (this.counts.get(call) ?? 0) + 1;
    this.counts.set(call, count);
    this.prefixes.push([...trace]);
    const isResult = ([name, { body }]) => name.startsWith("step") && `${body}` === `"${call}"`;
    this.expect(![...this.cluster.checkpoints].some(isResult), `stored step ${call} has run`);
    this.expect(count <= (maxAttempts ?? Infinity), `step ${call} has run ${count} times`);
    return count;
  }

  check() {
    const { outcome, error, warnings } = this.cluster;
    const unexpected = warnings.filter((each) => !each.includes("unread signals"));
    assert.deepEqual([...this.problems, ...unexpected], []);
    assert.ok(outcome, "the job has not ended");
    if (outcome === "dead") assert.match(error, /is down$|has crashed or stopped|^ChildFailed/);
    for (const prefix of this.prefixes)
      assert.deepEqual(this.trace.slice(0, prefix.length), prefix);
    const messages = this.trace.flatMap((line) => /message-(\d+)/.exec(line)?.[1] ?? []);
    assert.deepEqual(messages.map(Number), [...messages.keys()]);
  }
}

/** Run a program without a crash, and then with a crash at each point. Return the number of runs. */
export async function checkProgram(program) {
  for (let crashAt = -1, points = 0; ; crashAt++) {
    if (crashAt === points) return points + 1;
    const run = new Run(program, crashAt);
    await run.cluster.run(program.events);
    if (crashAt < 0) points = run.cluster.points;
    try {
      run.check();
    } catch (cause) {
      const names = [...run.cluster.checkpoints.keys()].join(" ");
      throw new Error(`seed ${program.seed}, crash at ${crashAt}: ${names}`, { cause });
    }
  }
}
