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
import { AttemptJournal, type JournalHost, type Pause } from "./journal.js";
import {
  asError,
  describe,
  type Ending,
  isStepFailed,
  lacksRoom,
  toOutcome,
  toResult,
  verdictFor,
} from "./outcomes.js";
import { type Tracing, tracePut } from "./tracing.js";
import { kindOf } from "./verdicts.js";

/** The longest wait for room for a job's successors. The cluster then postpones the job. */
const ROOM_TIMEOUT_MS = 10_000;
const FIRST_ROOM_DELAY_MS = 50;
const MAX_ROOM_DELAY_MS = 1000;

/** The pending puts of the running handler. */
const handlerPuts = new AsyncLocalStorage<Set<Promise<unknown>>>();

/** Make the job of the running handler, if any, wait for `put`. */
export function trackPut<T>(put: Promise<T>): Promise<T> {
  const pending = handlerPuts.getStore();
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
  /** `step` is the name of the step that has thrown, or "". */
  failed(job: Job, error: Error, isDead: boolean, step: string): void;
  error(error: Error): void;
}

export class Attempt implements JobContext, JournalHost {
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
  #journal: AttemptJournal | undefined;
  /** Receives the handler's own ending. Undefined once it has ended or halted. */
  #conclude: ((ending: Ending) => void) | undefined;

  constructor(
    private readonly host: AttemptHost,
    readonly reservation: Reservation,
  ) {
    this.#job = new Job(this);
    this.done = new Promise<Ending>((end) => {
      this.#end = end;
    }).then((ending) => this.#finish(ending));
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
    this.#conclude = (ending) => {
      this.#conclude = undefined;
      if (this.#journal) void this.#journal.conclude(ending).then(end);
      else end(ending);
    };
    const puts = new Set<Promise<unknown>>();
    const returned = (ending: Ending) => {
      if ("thrown" in ending || !puts.size) this.#conclude?.(ending);
      else void capture(() => Promise.all(puts).then(() => ending.value), returned);
    };
    void capture(() => handlerPuts.run(puts, () => this.host.handler(this.#job)), returned);
  }

  reportProgress(fraction: number, text: string): void {
    this.reservation.progress = [fraction, text];
  }

  addSuccessor(put: Put): void {
    this.#checkRunning();
    this.#successors.push(tracePut(put, this.host.tracing));
  }

  openJournal(): AttemptJournal {
    this.#checkRunning();
    this.#journal = new AttemptJournal(this);
    return this.#journal;
  }

  #checkRunning(): void {
    if (!this.#end) throw new Error(`the handler of job ${this.#job.id} has already ended`);
  }

  // -- calls of the journal -----------------------------------------------------------------------

  get tracing(): Tracing | undefined {
    return this.host.tracing;
  }

  get isLastAttempt(): boolean {
    return this.#job.isLastAttempt;
  }

  get isStopping(): boolean {
    return this.host.subscription.isStopping;
  }

  send<T>(request: Request<T>): Promise<T | RaftdError> {
    return new Promise((done) => this.host.subscription.send(request, done));
  }

  attemptsReset(isLastAttempt: boolean): void {
    Object.assign(this.#job, { attempt: 1, isLastAttempt });
  }

  halt(): void {
    this.#conclude?.({ value: undefined });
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
    this.#controller.abort(aborted);
    if (reason === "cancelled")
      this.#detachTimer ??= setTimeout(() => this.#detach(), ABORT_TIMEOUT_MS);
    else this.#abandonTimer ??= setTimeout(() => this.abandon(), ABORT_TIMEOUT_MS);
  }

  /** Free the slot of a cancelled job. It stays reserved, because its handler can still succeed. */
  #detach(): void {
    this.#freeSlot();
    this.warn("the handler ignores its signal, so the job is cancelled only when the handler ends");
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
    const pause = this.#journal?.pause;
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
    return this.#journal?.failedStep ?? "";
  }

  async #fail(thrown: unknown, isPostponed = false): Promise<void> {
    if (this.#aborted?.reason === "timeLimit") {
      const message = `the time limit of ${this.reservation.timeLimitMs / 1000} s was exceeded`;
      await this.#report(protocol.fail(this.reservation, { message, stack: "" }, 0));
      return this.#failed(this.#aborted);
    }
    if (this.#aborted) {
      // A release counts no failure. If the job was cancelled, the cluster then removes it.
      return this.#report(protocol.release([this.reservation]));
    }
    const { change, isFailure } = toOutcome(this.reservation, thrown, this.#failedStep);
    await this.#report(change);
    if (isFailure) this.#failed(thrown, isPostponed);
  }

  #failed(thrown: unknown, isPostponed = false): void {
    const kind = verdictFor(thrown);
    const isLast = this.isLastAttempt && kind !== "Bury" && !isPostponed;
    const isDead = isLast || kind === "DeadLetter" || isStepFailed(thrown);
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
    if (this.#successors.length) return this.#deleteAndPut(result);
    if (result) return this.#report(protocol.remove([this.reservation], result));
    return this.#commit((done) => this.host.subscription.delete(this.reservation, done));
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
    // A worker that waits cannot make room in its own tubes.
    const feedsItself = this.#successors.some((put) => this.host.tubes.includes(put.tube));
    for (let delayMs = FIRST_ROOM_DELAY_MS; ; delayMs = Math.min(2 * delayMs, MAX_ROOM_DELAY_MS)) {
      try {
        return await this.#report(protocol.removeAndPut(reservation, this.#successors, result));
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
