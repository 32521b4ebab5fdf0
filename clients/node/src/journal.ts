/**
 * The checkpoints of a job during one attempt (docs/reference/step-behavior.md).
 *
 * Each attempt runs the handler from its start. A step, wait or child whose checkpoint exists
 * returns at once. Anything else is *new work*, which follows three rules:
 *
 * 1. It does not start once the attempt is ending, after a wait or an error of a step. It *halts*
 *    instead: its promise never settles, and the attempt ends without the handler.
 * 2. It first stores the failures and the results of children that the handler has seen. A failure
 *    thus becomes final only if the handler goes on, and no later attempt takes another path.
 * 3. It rejects or halts only after concurrent steps have finished.
 */

import { setImmediate as nextTurn, setTimeout as sleep } from "node:timers/promises";
import type { Change, Delivery, Put, Request } from "./core/protocol.js";
import * as protocol from "./core/protocol.js";
import {
  ChildFailed,
  OutcomeUnknown,
  RaftdError,
  Refused,
  ResultGone,
  StepFailed,
  TooLarge,
  Unreachable,
} from "./errors.js";
import { describe, type Ending, isStepFailed, lacksRoom, verdictFor } from "./outcomes.js";
import { encode, type Journal } from "./steps.js";
import { type Tracing, tracePut } from "./tracing.js";
import { DeadLetter, kindOf, type Snooze } from "./verdicts.js";

/** The time until a job checks again for an event that does not wake it. */
const POLL_MS = 5000;
const FIRST_RETRY_MS = 50;
const MAX_RETRY_MS = 500;
/**
 * The turns of the event loop without a step, after which new work rejects or halts. Halting takes
 * longer, so that the handler can first react to the failure of a concurrent step.
 */
const [TURNS_TO_REJECT, TURNS_TO_HALT] = [1, 2];

const TOO_FULL = "steps cannot begin until other jobs have finished, because the memory is full";

/** What a journal needs from its attempt. */
export interface JournalHost {
  readonly reservation: Delivery;
  readonly signal: AbortSignal;
  readonly tracing: Tracing | undefined;
  readonly isLastAttempt: boolean;
  /** Whether the worker is stopping, so that the job should be handed back after a step. */
  readonly isStopping: boolean;
  send<T>(request: Request<T>): Promise<T | RaftdError>;
  attemptsReset(isLastAttempt: boolean): void;
  /** Stop waiting for the handler, and call `conclude`. */
  halt(): void;
  warn(problem: string): void;
}

/** The operation that hands back a job which is neither done nor failed. */
export interface Pause {
  readonly change: Change;
  /** The checkpoint for which a suspended job waits. */
  readonly awaits?: string;
}

/** The value of a `failure:` checkpoint. Only a child that is not dead has an `outcome`. */
interface FinalFailure {
  readonly error: string;
  readonly outcome?: ChildFailed["outcome"];
}

interface Wait {
  readonly kind: "signal" | "deadline" | "child" | "result";
  readonly name: string;
  readonly endsAt: number;
}

export class AttemptJournal implements Journal {
  /** The result of `conclude`: the pause of the job, or the step that has failed the attempt. */
  pause: Pause | undefined;
  failedStep = "";

  readonly #stored = new Map<string, { storedAt: number; body: Buffer }>();
  #readCount = 0;
  #loaded: Promise<void> | undefined;
  /** The checkpoints that rule 2 has yet to store, and the commit of the earlier ones. */
  readonly #unsaved: [name: string, body: Buffer][] = [];
  #saved: Promise<unknown> | undefined;
  /** The names that only earlier attempts have used. */
  readonly #unreached = new Set<string>();
  readonly #waits: Wait[] = [];
  #error: { thrown: unknown; step: string } | undefined;
  /** The first step that polls again. As an error, it would hide those of concurrent steps. */
  #poll: { thrown: unknown; step: string; endsAt: number } | undefined;
  #running = 0;
  readonly #onIdle: (() => void)[] = [];
  #hasPendingChildren: boolean;
  #hasAdvanced = false;
  #hasRevealedFailure = false;
  #isClosed = false;

  constructor(private readonly host: JournalHost) {
    this.#hasPendingChildren = Boolean(host.reservation.children?.pending);
  }

  // -- steps, waits and children ------------------------------------------------------------------

  async step(name: string, run: () => Promise<Buffer>): Promise<Buffer> {
    await this.#reach(name);
    const stored = this.#find(`step:${name}`);
    if (stored) return stored;
    let [failure, options] = [this.#findFailure(name), {}];
    if (!failure) {
      const ending = await this.#doNewWork(name, () => this.#runStep(name, run));
      if ("value" in ending) return ending.value;
      if (kindOf(ending.thrown) === "Snooze") {
        const endsAt = performance.now() + (ending.thrown as Snooze).delayMs;
        if (endsAt < (this.#poll?.endsAt ?? Infinity)) {
          this.#poll = { thrown: ending.thrown, step: name, endsAt };
        }
        return this.#halt();
      }
      [failure, options] = [{ error: describe(ending.thrown).message }, { cause: ending.thrown }];
    }
    await this.#reveal(name, failure);
    throw new StepFailed(name, failure.error, options);
  }

  /** Run a step, and store its result. Return its error if that is final or a snooze. */
  async #runStep(name: string, run: () => Promise<Buffer>): Promise<Ending<Buffer>> {
    await this.#saveSeen();
    const startedAt = performance.now();
    let value: Buffer;
    try {
      value = await run();
    } catch (thrown) {
      if (kindOf(thrown) === "Snooze" || this.#isFinal(thrown)) return { thrown };
      throw thrown;
    }
    this.host.signal.throwIfAborted(); // the step may have given up by returning
    await this.#save(`step:${name}`, value, performance.now() - startedAt);
    return { value };
  }

  #isFinal(thrown: unknown): boolean {
    if (this.#error || this.#isClosed || this.host.signal.aborted) return false;
    const kind = verdictFor(thrown) ?? "Retry";
    return kind === "DeadLetter" || (kind === "Retry" && this.host.isLastAttempt);
  }

  async wait(name: string, timeoutMs: number, isSleep: boolean): Promise<Buffer> {
    await this.#reach(name);
    const signal = this.#find(`signal:${name}`);
    if (signal) return signal;
    const endsAt = await this.#doNewWork(name, () => this.#findDeadline(name, timeoutMs));
    const kind = isSleep ? "deadline" : "signal";
    return this.#find(`signal:${name}`) ?? this.#suspend({ kind, name, endsAt });
  }

  /** Return the end of a wait. If it has passed, store an empty signal unless one arrives. */
  async #findDeadline(name: string, timeoutMs: number): Promise<number> {
    await this.#saveSeen();
    if (!this.#find(`deadline:${name}`) && timeoutMs !== Infinity) {
      await this.#save(`deadline:${name}`, encode(timeoutMs));
    }
    const deadline = this.#stored.get(`deadline:${name}`);
    const endsAt = deadline ? deadline.storedAt + Number(deadline.body) : Infinity;
    if (endsAt <= performance.now()) await this.#save(`signal:${name}`, protocol.EMPTY);
    return endsAt;
  }

  async spawn(name: string, child: Put): Promise<number> {
    await this.#reach(name);
    if (!this.#find(`child:${name}`)) await this.#doNewWork(name, () => this.#put(name, child));
    const id = this.#find(`child:${name}`);
    // The children may need this worker to make room.
    return id ? Number(id) : this.#suspend({ kind: "child", name, endsAt: nextPoll() });
  }

  async #put(name: string, child: Put): Promise<void> {
    await this.#saveSeen();
    try {
      await this.#save(`child:${name}`, tracePut(child, this.host.tracing));
      this.#hasPendingChildren = true;
    } catch (error) {
      if (!lacksRoom(error)) throw error;
      this.host.warn(`waiting for room for the child "${name}": ${(error as Error).message}`);
    }
  }

  async join(name: string, id: number): Promise<Buffer> {
    await this.#reach(name);
    const stored = this.#find(`result:${name}`);
    if (stored) return stored;
    let failure = this.#findFailure(name);
    if (!failure) {
      const end = await this.#doNewWork(name, () => this.#readOutcome(id));
      if (typeof end === "number") return this.#suspend({ kind: "result", name, endsAt: end });
      const { outcome, error, body } = end;
      if (outcome === "done") {
        this.#unsaved.push([`result:${name}`, body]);
        return body;
      }
      failure = outcome === "dead" ? { error } : { error, outcome };
    }
    await this.#reveal(name, failure);
    throw new ChildFailed(name, id, failure.outcome ?? "dead", failure.error);
  }

  /** Return the end of a child, or else the time at which to check again. */
  async #readOutcome(id: number): Promise<protocol.JobResult | number> {
    const end = this.#hasPendingChildren ? undefined : await this.#send(protocol.wait(id, 0));
    if (end === undefined || end === "pending") {
      await this.#saveSeen();
      // A child that was replayed after its death has no parent that it could wake.
      return end ? nextPoll() : Infinity;
    }
    if (end === "unknown") throw new ResultGone(`the outcome of the child, job ${id}, is unknown`);
    if (end.resultGone) throw new ResultGone(`the child, job ${id}, is done, but ${end.error}`);
    return end;
  }

  reject(mistake: DeadLetter, step: string): void {
    this.#error ??= { thrown: mistake, step };
  }

  // -- the rules ----------------------------------------------------------------------------------

  async #reach(name: string): Promise<void> {
    if (this.#isClosed) {
      if (this.pause?.awaits || (this.#poll && this.#error === this.#poll)) {
        this.host.warn(
          `"${name}" cannot start until the job's wait has ended; if its branch awaits ` +
            "something outside of steps, move that call into a step",
        );
      }
      return this.#halt();
    }
    this.#loaded ??= this.#track("", async () => {
      if (this.host.reservation.checkpoints) await this.#load();
      for (const each of this.#stored.keys()) {
        if (!each.startsWith("signal:")) this.#unreached.add(each.slice(each.indexOf(":") + 1));
      }
    });
    await this.#loaded;
    this.#unreached.delete(name);
  }

  #doNewWork<T>(name: string, work: () => Promise<T>): Promise<T> {
    this.pause ??= this.#findPause();
    return this.pause || this.#error ? this.#halt() : this.#track(name, work);
  }

  /** Return the pause of a job that cannot begin its steps, or whose worker is stopping. */
  #findPause(): Pause | undefined {
    const { reservation: job, isStopping } = this.host;
    if (job.checkpoints !== undefined) {
      return isStopping && this.#hasAdvanced ? { change: protocol.snooze(job, 0) } : undefined;
    }
    this.host.warn(`postponed: ${TOO_FULL}`);
    const isOnlyAttempt = job.isLastAttempt && !job.failures; // a postponement would use it up
    return {
      change: isOnlyAttempt ? protocol.snooze(job, POLL_MS) : protocol.postpone(job, TOO_FULL),
    };
  }

  /** Run `work` as a running step. Its error ends the attempt. */
  async #track<T>(step: string, work: () => Promise<T>): Promise<T> {
    this.#running++;
    try {
      this.host.signal.throwIfAborted();
      return await work();
    } catch (thrown) {
      this.#error ??= { thrown, step };
      return this.#settle(TURNS_TO_REJECT).then(() => Promise.reject(thrown));
    } finally {
      if (--this.#running === 0) for (const resume of this.#onIdle.splice(0)) resume();
    }
  }

  /** Wait until no step has been running for this many turns, in which others could start. */
  async #settle(turns: number): Promise<void> {
    for (let left = turns; left || this.#running; ) {
      left = this.#running ? turns : left - 1;
      await (this.#running ? new Promise<void>((idle) => this.#onIdle.push(idle)) : nextTurn());
    }
  }

  /** Prepare to reject with a final failure, which the handler may handle. */
  async #reveal(name: string, failure: FinalFailure): Promise<void> {
    await this.#settle(TURNS_TO_REJECT);
    if (this.pause || this.#error) return this.#halt();
    this.#hasRevealedFailure = true;
    if (!this.#findFailure(name)) this.#unsaved.push([`failure:${name}`, encode(failure)]);
  }

  #suspend(wait: Wait): Promise<never> {
    this.#waits.push(wait);
    return this.#halt();
  }

  async #halt(): Promise<never> {
    await this.#settle(TURNS_TO_HALT);
    // Another branch has handled a failure, and has no further step that would store it.
    while (this.#unsaved.length && !(this.#isClosed || this.pause || this.#error)) {
      await this.#track("", () => this.#saveSeen()).catch(() => {}); // `#error` ends the attempt
      await this.#settle(TURNS_TO_HALT);
    }
    if (!this.#isClosed) {
      if (!this.#waits.length) this.#error ??= this.#poll;
      if (!this.#error) this.pause ??= this.#toSuspension();
      this.host.halt();
    }
    // A shared promise would keep every halted handler in memory.
    return new Promise(() => {});
  }

  #toSuspension(): Pause {
    const first = this.#waits.reduce((first, wait) => (wait.endsAt < first.endsAt ? wait : first));
    // A concurrent step can have read a signal after its wait had begun.
    const hasEnded = this.#waits.some(
      ({ kind, name }) =>
        (kind === "signal" || kind === "deadline") && this.#find(`signal:${name}`),
    );
    const endsAt = Math.min(first.endsAt, this.#poll?.endsAt ?? Infinity);
    const delayMs = hasEnded ? 0 : endsAt - performance.now();
    const children = this.#waits.some((wait) => wait.kind === "result" && wait.endsAt === Infinity);
    const [awaits, seen] = [`${first.kind}:${first.name}`, this.#stored.size];
    return {
      change: protocol.suspend(this.host.reservation, delayMs, awaits, seen, children),
      awaits,
    };
  }

  // -- the end of the attempt ---------------------------------------------------------------------

  /** Let the running steps finish, and return the ending that counts, given that of the handler. */
  async conclude(own: Ending): Promise<Ending> {
    this.#isClosed = true;
    await this.#settle(TURNS_TO_REJECT);
    const [[unreached], [wait], error] = [this.#unreached, this.#waits, this.#error];
    if (unreached && this.#hasAdvanced) {
      this.host.warn(
        `an earlier attempt has stored "${unreached}", but this attempt did not reach it; names ` +
          "must be the same in each attempt, so compute a random value or a time in a step, and " +
          "do not rename steps",
      );
    }
    if (!error) {
      if (wait && "value" in own && !this.pause && !this.#hasRevealedFailure) {
        this.host.warn(`the handler has returned without awaiting "${wait.name}"`);
      }
      return this.pause ? { value: undefined } : own;
    }
    [this.pause, this.failedStep] = [undefined, error.step];
    if ("thrown" in own && !isStepFailed(own.thrown)) return own;
    if (!verdictFor(error.thrown) && !this.host.signal.aborted) {
      this.host.warn(
        `the handler has ignored an error of step "${error.step}", but the step will be retried; ` +
          "catch only StepFailed, which follows the last attempt, or catch the error in the step",
      );
    }
    return error;
  }

  // -- checkpoints --------------------------------------------------------------------------------

  #find(name: string): Buffer | undefined {
    return this.#stored.get(name)?.body;
  }

  #findFailure(name: string): FinalFailure | undefined {
    const body = this.#find(`failure:${name}`);
    return body && JSON.parse(body.toString());
  }

  /** Read the checkpoints that this attempt has not read yet. */
  async #load(): Promise<void> {
    for (let after: number | null = this.#readCount; after !== null; ) {
      const request = protocol.checkpoints(this.host.reservation.id, after, false);
      const [page, next] = await this.#send(request);
      for (const { name, ageMs, body } of page) {
        this.#stored.set(name, { storedAt: performance.now() - ageMs, body });
      }
      this.#readCount = after + page.length;
      after = next;
    }
  }

  /** Apply rule 2. The writes share their commits. */
  async #saveSeen(): Promise<void> {
    const writes = this.#unsaved.splice(0).map(([name, body]) => this.#save(name, body));
    if (writes.length) this.#saved = Promise.all([this.#saved, ...writes]);
    await this.#saved;
  }

  async #save(name: string, value: Buffer | Put, runMs = 0): Promise<void> {
    // A job with random names would otherwise have new attempts forever.
    const resetsAttempts = this.#unreached.size === 0;
    const request = protocol.checkpoint(this.host.reservation, name, value, resetsAttempts, runMs);
    const reply = await this.#send(request, Buffer.isBuffer(value)).catch((error) => {
      // No attempt could store the value.
      if (error instanceof TooLarge) throw new DeadLetter(explainSize(value));
      throw error.constructor === Refused ? new DeadLetter(error.message) : error;
    });
    if (!reply.isStored) return this.#load();
    const body = Buffer.isBuffer(value) ? value : encode(reply.child);
    this.#stored.set(name, { storedAt: performance.now(), body });
    this.#hasAdvanced = true;
    if (resetsAttempts) this.host.attemptsReset(reply.isLastAttempt);
  }

  /** Repeat a request for as long as the job is reserved, so that no step has run in vain. */
  async #send<T>(request: Request<T>, waitsForRoom = true): Promise<T> {
    for (let delayMs = FIRST_RETRY_MS; ; delayMs = Math.min(2 * delayMs, MAX_RETRY_MS)) {
      const reply = await this.host.send(request);
      if (!(reply instanceof RaftdError)) return reply;
      this.host.signal.throwIfAborted();
      if (!isOutage(reply) && !(waitsForRoom && lacksRoom(reply))) throw reply;
      if (delayMs === FIRST_RETRY_MS) this.host.warn(`waiting for the cluster: ${reply.message}`);
      await sleep(delayMs);
    }
  }
}

function nextPoll(): number {
  return performance.now() + POLL_MS;
}

function isOutage(error: RaftdError): boolean {
  return error instanceof OutcomeUnknown || error instanceof Unreachable;
}

function explainSize(value: Buffer | Put): string {
  const { length } = Buffer.isBuffer(value) ? value : (value.jobs[0] as protocol.NewJob)[3];
  return (
    `the value of ${length.toLocaleString("en")} bytes is too large for max_job_size, or the ` +
    "job's checkpoints have reached their limit of 16 MiB; store large data elsewhere, and " +
    "continue a long loop in a new job"
  );
}
