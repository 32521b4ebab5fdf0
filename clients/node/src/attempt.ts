/** One run of a handler, from its start until its outcome is committed. */

import { AsyncLocalStorage } from "node:async_hooks";
import { setTimeout as sleep } from "node:timers/promises";
import type { Change, Put, Request, Result } from "./core/protocol.js";
import * as protocol from "./core/protocol.js";
import {
  ABORT_TIMEOUT_MS,
  type OutcomeCallback,
  type Reservation,
  type Subscription,
} from "./core/subscription.js";
import {
  type AbortReason,
  JobAborted,
  LostReservation,
  OverQuota,
  RaftdError,
  Refused,
  TooLarge,
  TubeFull,
} from "./errors.js";
import { Job, type JobContext } from "./job.js";
import {
  asError,
  describe,
  type Ending,
  findStepFailed,
  inStep,
  lacksRoom,
  toOutcome,
  toResult,
  verdictFor,
} from "./outcomes.js";
import { isInStep } from "./steps/calls.js";
import {
  type Conclusion,
  explainTimeLimit,
  type Pause,
  Runner,
  type RunnerHost,
} from "./steps/runner.js";
import { type Tracing, tracePut } from "./tracing.js";
import { kindOf } from "./verdicts.js";

/** The longest wait for room for a job's successors. The cluster then postpones the job. */
const ROOM_TIMEOUT_MS = 10_000;
const FIRST_ROOM_DELAY_MS = 50;
const MAX_ROOM_DELAY_MS = 1000;

/** The calls that a handler has made to a client. */
interface ClientCalls {
  readonly pendingPuts: Set<Promise<unknown>>;
  /** The last call outside of steps that must not be repeated. */
  bare: string;
}

const clientCalls = new AsyncLocalStorage<ClientCalls>();

/** Note a call that the running handler, if any, must not repeat after a wait. */
export function noteCall(description: string): void {
  const calls = clientCalls.getStore();
  if (calls && !isInStep()) calls.bare = description;
}

/** Make the job of the running handler, if any, wait for `put`. */
export function trackPut<T>(put: Promise<T>): Promise<T> {
  const pending = clientCalls.getStore()?.pendingPuts;
  pending?.add(put);
  return pending ? put.finally(() => pending.delete(put)) : put;
}

export interface AttemptHost {
  readonly subscription: Subscription;
  readonly tubes: readonly string[];
  readonly tracing: Tracing | undefined;
  handler(job: Job): unknown;
  completed(job: Job, result: unknown): void;
  suspended(job: Job, awaits: string): void;
  /** `step` is the name of the step that has thrown, or "". `count` is the number of its try. */
  failed(job: Job, error: Error, isDead: boolean, step: string, count?: number): void;
  error(error: Error): void;
}

export class Attempt implements JobContext, RunnerHost {
  /** Resolves when the outcome is committed, or cannot be. It never rejects. */
  readonly done: Promise<void>;
  readonly #job: Job;
  readonly #controller = new AbortController();
  readonly #successors: Put[] = [];
  readonly #startedAt = performance.now();
  #aborted: JobAborted | undefined;
  /** Whether the handler has had its time, so that it can no longer complete the job. */
  #isLate = false;
  #isTimedOut = false;
  /** Stops waiting for the handler. Undefined once the handler has ended. */
  #end: ((ending: Ending) => void) | undefined;
  #detachTimer: NodeJS.Timeout | undefined;
  #abandonTimer: NodeJS.Timeout | undefined;
  readonly #calls: ClientCalls = { pendingPuts: new Set(), bare: "" };
  #runner: Runner | undefined;
  #conclusion: Conclusion | undefined;
  /** Receives the ending of the handler and its steps. */
  #conclude: ((ending: Ending) => void) | undefined;

  constructor(
    private readonly host: AttemptHost,
    readonly reservation: Reservation,
  ) {
    this.#job = new Job(this);
    const { promise, resolve } = Promise.withResolvers<Ending>();
    this.#end = resolve;
    this.done = promise.then((ending) => this.#finish(ending));
  }

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  callHandler(): void {
    const { tracing } = this.host;
    const end = (ending: Ending) => {
      // A handler can give up by returning, even without reading its signal: the application may
      // have its own flag. The job must then not count as done.
      const hasGivenUp = "value" in ending && (this.#isLate || kindOf(ending.value));
      this.#end?.(hasGivenUp ? { thrown: ending.value } : ending);
    };
    if (tracing) void capture(() => tracing.process(this.#job, () => this.#runTraced()), end);
    else this.#run(end);
  }

  /** A trace sees the error of a step, and a wait as a normal end. */
  async #runTraced(): Promise<unknown> {
    const ending = await new Promise<Ending>((end) => this.#run(end));
    if ("thrown" in ending) throw ending.thrown;
    return ending.value;
  }

  /** Call the handler, and then `end` when the handler and its steps have ended or halted. */
  #run(end: (ending: Ending) => void): void {
    this.#conclude = end;
    const puts = this.#calls.pendingPuts;
    const returned = (ending: Ending) => {
      if ("value" in ending && puts.size) {
        void capture(() => Promise.all(puts).then(() => ending.value), returned);
      } else if (this.#runner) this.#runner.handlerEnded(ending);
      else end(ending);
    };
    void capture(() => clientCalls.run(this.#calls, () => this.host.handler(this.#job)), returned);
  }

  reportProgress(fraction: number, text: string): void {
    this.reservation.progress = [fraction, text];
  }

  addSuccessor(put: Put): void {
    this.#checkRunning();
    this.#successors.push(tracePut(put, this.host.tracing));
  }

  openSteps(): Runner {
    this.#checkRunning();
    this.#runner = new Runner(this);
    return this.#runner;
  }

  signalStored(count: number): void {
    this.#runner?.signalStored(count);
  }

  #checkRunning(): void {
    if (!this.#end) throw new Error(`the handler of job ${this.#job.id} has already ended`);
  }

  // -- calls of the runner ------------------------------------------------------------------------

  get tracing(): Tracing | undefined {
    return this.host.tracing;
  }

  get bareCall(): string {
    return this.#calls.bare;
  }

  get attempt(): number {
    return this.#job.attempt;
  }

  get isLastAttempt(): boolean {
    return this.#job.isLastAttempt;
  }

  get isStopping(): boolean {
    return this.host.subscription.isStopping;
  }

  get hasWaitingJobs(): boolean {
    return this.host.subscription.hasWaitingJobs;
  }

  send<T>(request: Request<T>): Promise<T | RaftdError> {
    return new Promise((done) => this.host.subscription.send(request, done));
  }

  attemptsReset(isLastAttempt: boolean): void {
    Object.assign(this.#job, { attempt: 1, isLastAttempt });
  }

  tryFailed(step: string, thrown: unknown, count: number): void {
    this.host.failed(this.#job, asError(thrown), false, step, count);
  }

  stepsEnded(conclusion: Conclusion): void {
    this.#conclusion = conclusion;
    this.#conclude?.(conclusion);
  }

  warn(problem: string): void {
    this.host.error(new RaftdError(`job ${this.#job.id}: ${problem}`));
  }

  // -- the end of the attempt ---------------------------------------------------------------------

  abort(reason: AbortReason): void {
    if (reason === "timeLimit" && this.#isTimedOut) return;
    const aborted = new JobAborted(reason);
    this.#aborted ??= aborted;
    this.#isTimedOut ||= reason === "timeLimit";
    this.#isLate ||= reason === "stopped" || reason === "timeLimit";
    if (!this.#end) return;
    this.#runner?.aborted(aborted);
    this.#controller.abort(aborted);
    if (reason === "cancelled")
      this.#detachTimer ??= setTimeout(() => this.#detach(), ABORT_TIMEOUT_MS);
    else this.#abandonTimer ??= setTimeout(() => this.abandon(), ABORT_TIMEOUT_MS);
  }

  /** Free the slot of a cancelled job. It stays reserved, because its handler can still succeed. */
  #detach(): void {
    this.#freeSlot();
    this.warn(
      "the handler ignores its signal, so the cancelled job stays reserved until the handler ends " +
        "or the worker stops",
    );
  }

  /** Release the job of an aborted handler that has not ended, and report the handler. */
  abandon(): void {
    if (!this.#end) return;
    this.#end({ thrown: this.#aborted });
    this.#end = undefined;
    const problem = "the handler ignores its signal, and is still running without its job";
    this.warn(`${problem}: ${this.#aborted?.message}`);
  }

  async #finish(ending: Ending): Promise<void> {
    const { host, reservation } = this;
    this.#end = undefined;
    clearTimeout(this.#detachTimer);
    clearTimeout(this.#abandonTimer);
    const pause = this.#conclusion?.pause;
    // A job with successors keeps its slot until they are accepted, so a full pipeline slows down.
    if ("thrown" in ending || pause || !this.#successors.length) this.#freeSlot();
    try {
      if ("thrown" in ending) await this.#fail(ending.thrown);
      else await (pause ? this.#pause(pause) : this.#complete(ending.value));
    } catch (error) {
      if (this.#aborted?.reason === "timeLimit") this.#failed(this.#aborted);
      else host.error(asError(error));
    } finally {
      this.#freeSlot();
      host.subscription.forget(reservation);
    }
  }

  #freeSlot(): void {
    this.host.subscription.free(this.reservation, performance.now() - this.#startedAt);
  }

  async #pause({ change, awaits }: Pause): Promise<void> {
    if (this.#aborted) return this.#fail(this.#aborted);
    await this.#report(change);
    if (awaits) this.host.suspended(this.#job, awaits);
  }

  get #failedStep(): string {
    return this.#runner?.abortedStep || (this.#conclusion?.step ?? "");
  }

  async #fail(thrown: unknown, isPostponed = false): Promise<void> {
    if (this.#aborted?.reason === "timeLimit") {
      const [step, overdue] = [this.#failedStep, await this.#runner?.overdue];
      const failure = { message: explainTimeLimit(this.reservation), stack: "" };
      const fail = protocol.fail(this.reservation, step ? inStep(step, failure) : failure, 0);
      await this.#report(overdue ?? fail);
      return this.#failed(this.#aborted, overdue !== undefined);
    }
    if (this.#aborted) {
      // A release counts no failure. If the job was cancelled, it then cleans up or is removed.
      return this.#report(protocol.release([this.reservation]));
    }
    const { change, isFailure } = toOutcome(this.reservation, thrown, this.#failedStep);
    await this.#report(change);
    if (isFailure) this.#failed(thrown, isPostponed);
  }

  #failed(thrown: unknown, isPostponed = false): void {
    const kind = verdictFor(thrown);
    const isLast = this.isLastAttempt && kind !== "Bury" && !isPostponed;
    const isDead = isLast || kind === "DeadLetter" || findStepFailed(thrown) !== undefined;
    this.host.failed(this.#job, asError(thrown), isDead, this.#failedStep);
  }

  async #complete(value: unknown): Promise<void> {
    try {
      await this.#deleteWithResult(value);
    } catch (error) {
      if (!this.#successors.length || !(error instanceof Refused)) throw error;
      // The cluster postpones a job whose successors lack room, unless it has a single attempt.
      return this.#fail(error, lacksRoom(error) && this.#job.attempt > 1);
    }
    if (this.reservation.needsCleanup) return;
    // A successor that takes over the job's key also receives its signals.
    const unread = this.#successors.some(({ unique }) => unique) ? [] : this.#runner?.unreadSignals;
    if (unread?.length) this.warn(`the job has ended with unread signals: ${unread.join(", ")}`);
    this.host.completed(this.#job, value);
  }

  /** The work is done, so a result that cannot be stored must not make the job run again. */
  async #deleteWithResult(value: unknown): Promise<void> {
    let result: Result | undefined;
    try {
      result = toResult(value);
    } catch (error) {
      result = "unconvertible";
      this.#resultDropped(error);
    }
    try {
      await this.#delete(result);
    } catch (error) {
      const mayBeTheResult = error instanceof TooLarge || (error as Error).constructor === Refused;
      if (!Buffer.isBuffer(result) || !mayBeTheResult) throw error;
      await this.#delete("too-large");
      this.#resultDropped(error);
    }
  }

  #delete(result: Result | undefined): Promise<void> {
    const { needsCleanup, checkpoints } = this.reservation;
    if (this.#successors.length && !needsCleanup) return this.#deleteAndPut(result);
    const read = this.#runner?.readSignals ?? (checkpoints ? new Map() : undefined);
    if (read) return this.#report(protocol.remove([this.reservation], result, read));
    return this.#commit((done) => this.host.subscription.delete(this.reservation, done, result));
  }

  #resultDropped(cause: unknown): void {
    const message = `job ${this.#job.id}: the result was not stored: ${describe(cause).message}`;
    this.host.error(new RaftdError(message, { cause }));
  }

  async #deleteAndPut(result: Result | undefined): Promise<void> {
    const { reservation } = this;
    // The wait must not make the attempt exceed its time limit.
    const limitLeftMs = this.#startedAt + (reservation.timeLimitMs || Infinity) - performance.now();
    const deadline = performance.now() + Math.min(ROOM_TIMEOUT_MS, limitLeftMs / 2);
    const read = this.#runner?.readSignals ?? new Map();
    // A worker that waits cannot make room in its own tubes.
    const feedsItself = this.#successors.some((put) => this.host.tubes.includes(put.tube));
    for (let delayMs = FIRST_ROOM_DELAY_MS; ; delayMs = Math.min(2 * delayMs, MAX_ROOM_DELAY_MS)) {
      try {
        return await this.#report(
          protocol.removeAndPut(reservation, this.#successors, result, read),
        );
      } catch (error) {
        const mayPass = error instanceof OverQuota || (error instanceof TubeFull && !feedsItself);
        if (!mayPass || this.#aborted || performance.now() + delayMs > deadline) throw error;
      }
      await sleep(delayMs);
    }
  }

  #report(outcome: Change): Promise<void> {
    return this.#commit((done) => this.host.subscription.report(this.reservation, outcome, done));
  }

  /** Send an outcome, and wait for its commit. Rejects with a RaftdError. */
  async #commit(send: (done: OutcomeCallback) => void): Promise<void> {
    const isHeld = this.host.subscription.isHeld(this.reservation);
    const result = isHeld && (await new Promise<boolean | RaftdError>(send));
    if (result instanceof RaftdError) throw result;
    if (!result) {
      throw new LostReservation(`job ${this.#job.id}: the reservation has ended; it may run again`);
    }
  }
}

async function capture(call: () => unknown, end: (ending: Ending) => void): Promise<void> {
  try {
    end({ value: await call() });
  } catch (thrown) {
    end({ thrown });
  }
}
