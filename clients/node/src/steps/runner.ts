/**
 * The driver of a journal: it performs the journal's actions, and ends the attempt.
 *
 * Each turn of the event loop returns at most one result, so the handler has run as far as it can
 * before the next action is chosen.
 *
 * When the attempt ends, calls that merely wait never settle, because a rejection would run the
 * `catch` blocks of a healthy job. The other open and later calls reject with `Halted`, so that a
 * failed step, and those queued behind it, free their places in a limiter.
 */

import { AsyncResource } from "node:async_hooks";
import type { Change, Wakeup } from "../core/protocol.js";
import * as protocol from "../core/protocol.js";
import { Halted, JobAborted, ResultGone, TimedOut } from "../errors.js";
import {
  describe,
  type Ending,
  findStepFailed,
  inStep,
  isCancelled,
  lacksRoom,
} from "../outcomes.js";
import { type Tracing, tracePut } from "../tracing.js";
import { DeadLetter, kindOf } from "../verdicts.js";
import type { Performer } from "./calls.js";
import { type Checkpoint, NO_KEY, toId, toName } from "./checkpoints.js";
import { type Action, Journal, POLL_MS } from "./journal.js";
import { QUIET_MS, takeQuietMs, wakeForBranch } from "./late_branches.js";
import { isWait, type Join, type Operation, type Spawn, type Work } from "./operations.js";
import { Stay } from "./stay.js";
import { type StepHost, StepRunner } from "./step_runner.js";
import { Store } from "./store.js";
import { afterMicrotasks, rejectQuietly } from "./unwinding.js";

/** The time between the checks of a child while the job is running. */
const CHECK_MS = 1000;
const MAX_TIMER_MS = 2 ** 31 - 1;
/** After this many calls, a handler evidently catches `Halted` or `Cancelled` in an endless loop. */
const MAX_FUTILE_CALLS = 100_000;

const TOO_FULL = "steps must wait until other jobs have finished, because the memory is full";

export interface RunnerHost extends StepHost {
  /** Resolves when the outcome of the attempt is committed. */
  readonly done: Promise<void>;
  readonly tracing: Tracing | undefined;
  /** Whether the worker is stopping, so that the job should be handed back after a step. */
  readonly isStopping: boolean;
  /** Whether the worker has prefetched jobs that have not started. */
  readonly hasWaitingJobs: boolean;
  /** The last call of the handler outside of steps that a later attempt would repeat, or "". */
  readonly bareCall: string;
  /** The handler and its steps have ended, or the attempt ends without the handler. */
  stepsEnded(conclusion: Conclusion): void;
}

/** The operation that hands back a job which is neither done nor failed. */
export interface Pause {
  readonly change: Change;
  /** The checkpoint for which a suspended job waits. */
  readonly awaits?: string;
}

/** The end of an attempt. `step` is the name of the step that has failed it. */
export type Conclusion = Ending & { readonly pause?: Pause; readonly step?: string };

interface Caller {
  resolve(body: Buffer): void;
  reject(reason: unknown): void;
  readonly context: AsyncResource;
  readonly onAbort: (() => void) | undefined;
}

export class Runner implements Performer {
  /** The pause of a job whose steps have exceeded the time limit of its last attempt. */
  overdue: Promise<Change | undefined> | undefined;
  /** The step that was running when the job's signal was aborted, or "". */
  abortedStep = "";

  readonly #journal: Journal;
  readonly #store: Store;
  readonly #steps: StepRunner;
  readonly #stay: Stay;
  readonly #callers = new Map<Operation, Caller>();
  /** The calls that the journal does not know yet, because it is loading or the attempt ends. */
  readonly #held: Operation[] = [];
  #phase: "loading" | "running" | "ended" = "loading";
  /** The reason for which no new work starts, and the ending of the handler. */
  #stop: Conclusion | undefined;
  #own: Ending | undefined;
  /** The ending of a cancelled handler, until its other branches have cleaned up too. */
  #deferred: Ending | undefined;
  #runningCleanups = 0;
  #hasCleanupFailed = false;
  /** The steps and children that have failed, or were open at the end, and need an `await`. */
  readonly #unfinished: Operation[] = [];
  /** The calls that the handler has made in `cleanUp`. */
  readonly #cleanups: Operation[] = [];
  #futileCalls = 0;
  #isUnwinding = false;
  /** Whether the handler is running since a call or a result, without any other event between. */
  #isInTurn = false;
  /** The time of the suspension, until a branch turns out to have been cut off by it. */
  #suspendedAt: number | undefined;
  #isScheduled = false;
  #timer: NodeJS.Timeout | undefined;

  constructor(private readonly host: RunnerHost) {
    const { reservation } = host;
    this.#journal = new Journal(Boolean(reservation.children?.pending), takeQuietMs(reservation));
    this.#store = new Store(host, this.#journal);
    this.#steps = new StepRunner(host, this.#journal, this.#store);
    this.#stay = new Stay(host, this.#journal, this.#store);
    void this.#guard("", this.#load()).then(() => {
      this.#phase = "running";
      for (const operation of this.#held.splice(0)) this.#open(operation);
    });
  }

  get readSignals(): ReadonlyMap<string, number> {
    return this.#journal.readSignals;
  }

  get unreadSignals(): string[] {
    return this.#journal.listUnreadSignals();
  }

  async #load(): Promise<void> {
    const { checkpoints, needsCleanup, tube } = this.host.reservation;
    if (checkpoints) await this.#store.load();
    if (needsCleanup && !this.#journal.checkpoints.find("cancel", NO_KEY)) {
      await this.#store.save(toName("cancel", NO_KEY), protocol.EMPTY);
    }
    this.#journal.loaded(tube);
  }

  // -- calls of the handler -----------------------------------------------------------------------

  perform(operation: Operation): Promise<Buffer> {
    return new Promise((resolve, reject) => {
      if (!this.#isInTurn) this.#checkOrder(operation);
      this.#beginTurn();
      const { signal } = operation;
      const onAbort = signal && (() => this.#withdraw(operation, signal.reason));
      const context = new AsyncResource("raftd.step");
      this.#callers.set(operation, { resolve, reject, context, onAbort });
      if (onAbort) signal?.addEventListener("abort", onAbort);
      if (signal?.aborted) onAbort?.();
      else this.#open(operation);
      this.#schedule();
    });
  }

  #beginTurn(): void {
    if (this.#isInTurn) return;
    this.#isInTurn = true;
    afterMicrotasks(() => {
      this.#isInTurn = false;
    });
  }

  /** Reject a call after a foreign `await` if it could have preceded an open one of its name. */
  #checkOrder({ kind, name, use }: Operation): void {
    if (use === 1 || (kind !== "step" && kind !== "spawn")) return;
    if (this.host.reservation.needsCleanup) return;
    if (!this.#callers.keys().some((each) => each.kind === kind && each.name === name)) return;
    const problem = `concurrent branches share the name "${name}" and await more than steps`;
    const remedy = "add a key of the branch to the name";
    this.#fail(new DeadLetter(`${problem}, so their results could be swapped; ${remedy}`));
  }

  reject(mistake: DeadLetter, step: string): void {
    this.#fail(mistake, step);
  }

  async cleanUp<T>(run: () => T): Promise<T> {
    this.#runningCleanups++;
    try {
      return await run();
    } catch (error) {
      this.#hasCleanupFailed = true;
      throw error;
    } finally {
      this.#runningCleanups--;
      this.#schedule();
    }
  }

  #open(operation: Operation): void {
    if (!this.#callers.has(operation)) return;
    if (this.#phase === "ended") void this.#calledLate(operation);
    if (this.#phase !== "running" || this.#own) {
      this.#held.push(operation);
      return;
    }
    const tube = this.#journal.inherited.get(toId(operation));
    if (tube !== undefined) {
      const problem = `the job has already used the name "${operation.name}" in tube ${tube}`;
      this.#fail(new DeadLetter(`${problem}; give the steps of a dead letter their own names`));
    }
    if (operation.isCleanup) this.#cleanups.push(operation);
    this.#journal.called(operation, performance.now());
    this.#schedule();
  }

  async #calledLate({ name, isCleanup }: Operation): Promise<void> {
    this.#futileCalls++;
    if (this.#suspendedAt === undefined || this.#isUnwinding || isCleanup) return;
    const lateMs = performance.now() - this.#suspendedAt;
    this.#suspendedAt = undefined;
    await this.host.done;
    const isFutile = this.#journal.quietMs > QUIET_MS && !this.#store.hasAdvanced;
    if (!isFutile && (await wakeForBranch(this.host, lateMs))) return;
    this.host.warn(
      `"${name}" cannot start until the job's wait has ended; if its branch awaits something ` +
        "outside of steps, move that call into a step",
    );
  }

  #withdraw(operation: Operation, reason: unknown): void {
    if (reason instanceof JobAborted) return; // the attempt is ending anyway
    if (reason instanceof DOMException && reason.name === "TimeoutError") {
      const problem = `the signal of "${operation.name}" is a timeout, which is not stored`;
      this.#fail(new DeadLetter(`${problem}; use timeoutMs or timeLimitMs, or race with sleep`));
      return;
    }
    operation.isWithdrawn = true;
    if (this.#journal.isOpen(operation)) this.#journal.withdraw(operation);
    this.#settle([operation], { thrown: reason });
    this.#schedule();
  }

  #settle(operations: Operation[], outcome: Ending<Buffer>): void {
    this.#beginTurn();
    const settle = () => {
      for (const operation of operations) {
        const caller = this.#takeCaller(operation);
        if ("value" in outcome) caller?.resolve(outcome.value);
        else caller?.reject(outcome.thrown);
      }
    };
    if ("value" in outcome) settle();
    else rejectQuietly(settle);
  }

  #takeCaller(operation: Operation): Caller | undefined {
    const caller = this.#callers.get(operation);
    this.#callers.delete(operation);
    if (caller?.onAbort) operation.signal?.removeEventListener("abort", caller.onAbort);
    return caller;
  }

  // -- events of the attempt ----------------------------------------------------------------------

  /** A signal may have arrived, and the job now has at most `count` checkpoints. */
  signalStored(count: number): void {
    if (this.#phase === "ended" || count <= this.#journal.checkpoints.stored.length) return;
    void this.#guard("", this.#store.load());
  }

  aborted({ reason }: JobAborted): void {
    const steps = this.#journal.runningSteps;
    this.abortedStep ||= steps[0]?.name ?? "";
    if (reason === "timeLimit" && this.host.isLastAttempt && steps.length && !this.#own) {
      const thrown = new TimedOut(explainTimeLimit(this.host.reservation));
      const saved = Promise.all(steps.map((step) => this.#steps.saveFailure(step, thrown)));
      const wakeup = () => this.#journal.toImmediateWakeup(toName("step", steps[0] as Operation));
      // The next attempt rejects with StepFailed, so the handler can undo its work.
      this.overdue = saved.then(
        () => this.#toSuspension(wakeup(), 0),
        () => undefined,
      );
    }
    this.#schedule();
  }

  /** The handler has returned or thrown. The steps that are running can still finish. */
  handlerEnded(ending: Ending): void {
    if (this.#phase === "ended") return;
    if (this.#endsAsCancelled(ending)) this.#deferred = ending;
    else this.#acceptEnding(ending);
    this.#schedule();
  }

  #endsAsCancelled(ending: Ending): boolean {
    return this.host.reservation.needsCleanup && ("value" in ending || isCancelled(ending.thrown));
  }

  #acceptEnding(ending: Ending): void {
    [this.#own, this.#deferred] = [ending, undefined];
    for (const operation of [...this.#journal.operations]) {
      this.#held.push(operation);
      this.#journal.withdraw(operation);
    }
    for (const operation of this.#held) this.#unfinished.push(operation);
  }

  /** Whether a branch is in a clean-up, or has yet to learn of the cancellation. */
  get #isCleaningUp(): boolean {
    return this.#runningCleanups > 0 || [...this.#callers.keys()].some((each) => !each.isCleanup);
  }

  // -- the actions --------------------------------------------------------------------------------

  #schedule(): void {
    if (this.#isScheduled) return;
    this.#isScheduled = true;
    setImmediate(() => {
      this.#isScheduled = false;
      clearTimeout(this.#timer);
      this.#advance();
    });
  }

  #scheduleAt(time: number): void {
    const delayMs = Math.min(Math.max(0, Math.ceil(time - performance.now())), MAX_TIMER_MS);
    if (time !== Infinity) this.#timer = setTimeout(() => this.#schedule(), delayMs);
  }

  #advance(): void {
    const { signal } = this.host;
    if (this.#phase === "loading") return;
    if (this.#deferred && !this.#isCleaningUp) this.#acceptEnding(this.#deferred);
    if (this.#phase === "ended") {
      this.#unwind();
    } else if (this.#own || this.#stop || (signal.aborted && this.#callers.size)) {
      if (!this.#journal.isBusy) this.#end();
    } else {
      this.#perform(this.#journal.next(performance.now()));
    }
  }

  #perform(action: Action): void {
    if (action.type === "wait") {
      this.#scheduleAt(action.until);
      return;
    }
    if (action.type === "suspend" && this.#mayStay(action.delayMs)) {
      const now = performance.now();
      if (now >= this.#stay.renewAt) void this.#guard("", this.#stay.renew());
      this.#scheduleAt(Math.min(now + action.delayMs, this.#stay.renewAt));
      return;
    }
    if (action.type === "return") this.#return(action.operations, action.outcome());
    else if (action.type === "start") for (const task of action.tasks) this.#start(...task);
    else if (action.type === "deviate") this.#fail(toDeviation(action.missed));
    else this.#suspend(action.wakeup, action.delayMs);
    this.#schedule();
  }

  #mayStay(delayMs: number): boolean {
    const { isStopping, hasWaitingJobs, bareCall } = this.host;
    return !(isStopping || hasWaitingJobs || bareCall) && this.#stay.isPossible(delayMs);
  }

  #return(operations: Operation[], outcome: Ending<Buffer>): void {
    if ("thrown" in outcome && !isCancelled(outcome.thrown)) {
      this.#unfinished.push(...operations);
    } else if ("thrown" in outcome && ++this.#futileCalls >= MAX_FUTILE_CALLS) {
      this.#fail(
        new DeadLetter("the handler catches Cancelled in an endless loop; throw it again"),
      );
    }
    this.#settle(operations, outcome);
  }

  #start(work: Work, operation?: Operation): void {
    this.#stop ??= this.#findPause(work);
    if (this.#stop) {
      this.#journal.workEnded(work, operation);
      return;
    }
    const context = operation && this.#callers.get(operation)?.context;
    const done = context ? context.runInAsyncScope(() => this.#do(work)) : this.#do(work);
    const step = work.type === "write" ? "" : (operation?.name ?? "");
    void this.#guard(step, done).then(() => this.#journal.workEnded(work, operation));
  }

  async #do(work: Work): Promise<void> {
    switch (work.type) {
      case "write":
        return await this.#store.save(work.name, work.body);
      case "run":
        return await this.#steps.run(work.step);
      case "put":
        return await this.#put(work.spawn);
      case "check":
        return await this.#check(work.join);
    }
  }

  async #put(spawn: Spawn): Promise<void> {
    try {
      await this.#store.save(toName("child", spawn), tracePut(spawn.put, this.host.tracing));
      this.#journal.hasPendingChildren = true;
    } catch (error) {
      if (!lacksRoom(error)) throw error;
      // The job is suspended, because the children may need this worker to make room.
      spawn.retryAt = performance.now() + POLL_MS;
      this.host.warn(`waiting for room for the child "${spawn.name}": ${(error as Error).message}`);
    }
  }

  async #check(join: Join): Promise<void> {
    const { id, isForAll } = join;
    const end = await this.#store.send(protocol.wait(id, 0));
    if (end === "unknown") throw new ResultGone(`the outcome of the child, job ${id}, is unknown`);
    if (end !== "pending" && end.resultGone) {
      throw new ResultGone(`the child, job ${id}, is done, but ${end.error}`);
    }
    // A child that was replayed after its death has no parent that it could wake.
    const isOrphan = end === "pending" && (isForAll || !this.#journal.hasPendingChildren);
    [join.found, join.checkAt] = [isOrphan ? "orphan" : end, performance.now() + CHECK_MS];
  }

  /** Let an error of `work` end the attempt, and choose the next action after it. */
  #guard(step: string, work: Promise<void>): Promise<void> {
    return work.then(
      () => this.#schedule(),
      (thrown) => this.#fail(thrown, step),
    );
  }

  // -- the end of the attempt ---------------------------------------------------------------------

  /** End the attempt with an error. It replaces a pause, but not an earlier error. */
  #fail(thrown: unknown, step = ""): void {
    const isFirst = this.#phase !== "ended" && (!this.#stop || this.#stop.pause);
    if (isFirst) this.#stop = { thrown, step };
    this.#schedule();
  }

  /** Return the pause of a job that lacks room for `work`, or whose worker is stopping. */
  #findPause({ type }: Work): Conclusion | undefined {
    const { reservation: job, isStopping, attempt, isLastAttempt } = this.host;
    const isLarge = type === "run" || type === "put";
    let change: Change | undefined;
    if (job.checkpoints === undefined || (isLarge && this.#store.mustPause)) {
      this.host.warn(`postponed: ${TOO_FULL}`);
      const isOnlyAttempt = isLastAttempt && attempt === 1; // a postponement would use it up
      change = isOnlyAttempt ? protocol.snooze(job, POLL_MS) : protocol.postpone(job, TOO_FULL);
    } else if (isLarge && isStopping && this.#store.hasAdvanced) {
      change = protocol.snooze(job, 0);
    }
    return change && { value: undefined, pause: { change } };
  }

  #suspend(wakeup: Wakeup, delayMs: number): void {
    const { bareCall } = this.host;
    if (bareCall) {
      const problem = `${bareCall} is outside of steps, so it would be repeated after each wait`;
      this.#fail(new DeadLetter(`${problem}; call it in a step`));
      return;
    }
    const pause = { change: this.#toSuspension(wakeup, delayMs), awaits: wakeup.name };
    this.#stop = { value: undefined, pause };
  }

  #toSuspension(wakeup: Wakeup, delayMs: number): Change {
    const step = this.#steps.lastFailed;
    const failure = step && inStep(step.name, describe(step.thrown));
    return protocol.suspend(this.host.reservation, delayMs, wakeup, failure);
  }

  #end(): void {
    const conclusion = this.#conclude();
    const [unreached] = this.#journal.unreached.values();
    // A cancellation can end the handler before a slow branch has repeated its calls.
    if (unreached && this.#store.hasAdvanced && !this.host.reservation.needsCleanup) {
      this.host.warn(
        `an earlier attempt has stored "${unreached.name}", but this attempt did not reach it; ` +
          "names must be the same in each attempt, so compute a random value or a time in a step, " +
          "and do not rename steps",
      );
    }
    [this.#phase, this.#futileCalls] = ["ended", 0];
    if (conclusion.pause?.awaits) this.#suspendedAt = performance.now();
    const marks = this.#listCompensations(conclusion).map((each) => toName("cleanup", each));
    if (marks.length) void this.#saveMarks(marks).then(() => this.host.stepsEnded(conclusion));
    else this.host.stepsEnded(conclusion);
    this.#unwind();
  }

  /**
   * Return the steps and children without which no later attempt may continue. An ordinary error is
   * not stored, so a replay could otherwise ship an order that this attempt has refunded.
   */
  #listCompensations({ step }: Conclusion): Operation[] {
    if (this.host.reservation.needsCleanup || this.host.signal.aborted) return [];
    const hasThrown = this.#own && "thrown" in this.#own;
    // A failed step ends the attempt before its `catch` block can throw the error again.
    if (!hasThrown && !this.#cleanups.some(({ name }) => name === step)) return [];
    return this.#cleanups.filter(({ kind }) => kind === "step" || kind === "spawn");
  }

  async #saveMarks(names: string[]): Promise<void> {
    try {
      await Promise.all(names.map((name) => this.#store.save(name, protocol.EMPTY)));
    } catch (error) {
      this.host.warn(`a later attempt may skip the clean-up: ${describe(error).message}`);
    }
  }

  #conclude(): Conclusion {
    const [own, stop] = [this.#own, this.#stop];
    if (stop && "thrown" in stop) return stop;
    if (!own) return stop ?? { thrown: this.host.signal.reason };
    const skipped = this.#endsAsCancelled(own) && this.#journal.findSkippedStep();
    if (skipped) return { thrown: new DeadLetter(explainSkippedCleanup(skipped)) };
    if ("value" in own) {
      const cleanup = this.#journal.findSkippedCleanup();
      if (cleanup) return { thrown: toDeviation(cleanup) };
      const lost = this.#unfinished.find(
        ({ kind, isAwaited }) => !isAwaited && (kind === "step" || kind === "spawn"),
      );
      if (!lost) return own;
      return { thrown: new DeadLetter(`the handler has returned without awaiting "${lost.name}"`) };
    }
    const { thrown } = own;
    if (this.#endsAsCancelled(own)) return { value: undefined };
    if (this.#failsAsBefore) {
      this.host.warn(`the job ends as cancelled despite ${describe(thrown).message}`);
      return { value: undefined };
    }
    if (!this.#cleanups.length || kindOf(thrown) || findStepFailed(thrown)) return own;
    // A retry could continue after the clean-up, and ship an order that it has refunded.
    return { thrown: new DeadLetter(describe(thrown).message, { cause: thrown }) };
  }

  /** Whether the error of a cancelled handler is that of its work, and not of its clean-up. */
  get #failsAsBefore(): boolean {
    const { reservation, signal } = this.host;
    const isCleanedUp = !this.#hasCleanupFailed && !this.#runningCleanups;
    return (
      reservation.needsCleanup && !signal.aborted && isCleanedUp && this.#journal.isAtCancellation
    );
  }

  #unwind(): void {
    this.#held.length = 0;
    const isHandedBack = this.#stop?.pause && this.host.isStopping;
    for (const operation of this.#callers.keys()) {
      if (isHandedBack || isWait(operation)) this.#takeCaller(operation);
    }
    if (!this.#callers.size || this.#futileCalls >= MAX_FUTILE_CALLS) return;
    this.#isUnwinding = true;
    this.#settle([...this.#callers.keys()], { thrown: new Halted() });
    afterMicrotasks(() => {
      this.#isUnwinding = false;
    });
  }
}

function toDeviation({ kind, name }: Checkpoint): Error {
  if (kind !== "cleanup") {
    return new Error(
      `a clean-up does not run, because an earlier attempt has got further, and stored "${name}"; ` +
        "fix the error that precedes the clean-up, or move a new clean-up behind the stored steps",
    );
  }
  return new DeadLetter(
    `an earlier attempt has begun the clean-up "${name}", but this attempt would continue ` +
      "without it; cancel the job, or move new steps behind that clean-up and replay the job",
  );
}

function explainSkippedCleanup(step: string): string {
  return (
    `the job was cancelled after "${step}", but the handler no longer gets that far, so it may ` +
    `have missed a clean-up; move new steps behind "${step}" and replay the job, or delete it`
  );
}

export function explainTimeLimit({ timeLimitMs }: protocol.Delivery): string {
  return `the time limit of ${timeLimitMs / 1000} s was exceeded`;
}
