/**
 * The jobs that a worker holds, from their delivery until their outcome is committed.
 *
 * The cluster pushes one job for each credit. The subscription keeps the sum of unused credit,
 * waiting jobs and running jobs at `concurrency + prefetch`. Credit cannot be withdrawn, so to give
 * up jobs or credit, it ends the stream of jobs and opens another.
 *
 * Events only change the state. `flush` derives the requests from it, in each turn of the
 * event loop. A job waits until `takeJob`, which directly precedes the call of its handler.
 */

import { type AbortReason, OutcomeUnknown, RaftdError, Refused } from "../errors.js";
import { AdaptivePrefetch } from "./prefetch.js";
import type { Change, Delivery, Push, Request } from "./protocol.js";
import * as protocol from "./protocol.js";
import type { Callback, Session, SessionListener } from "./session.js";

/** The time that a handler has to end after its signal, before it loses its slot. */
export const ABORT_TIMEOUT_MS = 5000;
/** The time after a time limit at which the cluster ends an attempt that the worker has not. */
const STOP_MS = ABORT_TIMEOUT_MS + 1000;
const TOUCHES_PER_TTR = 3;
/** The part of its time to run that a job can go without a touch before the worker warns. */
const WARNING_FRACTION = 0.5;
const PROGRESS_INTERVAL_MS = 1000;
/** Deliveries are confirmed at this size. A node stops pushing at 1 MiB. */
const CONFIRM_BYTES = 256 << 10;
/** The time after which a prefetched job that has not started is handed back. */
const MAX_WAIT_MS = 100;
/** The time after the last prefetching at which unused credit is given up. */
const SETTLE_MS = 1000;
const RESUBSCRIBE_MS = 2000;
/**
 * While it prefetches, a worker collects deletes if this many operations are in flight. A crash
 * loses them, and the wrong job is blamed. The first deletes are therefore never delayed, so that
 * the restarted worker blames the right job. Nor is that of a job with a time limit, which would
 * expire if the next handler blocks.
 */
const BUSY_OPERATIONS = 4;
const PROMPT_DELETES = 1000;

export interface Reservation extends Delivery {
  /** The earliest time at which the job can have reached the socket. */
  readonly arrivedAt: number;
  touchedAt: number;
  /** The time at which the handler was called. */
  startedAt?: number;
  /** The progress that has not been sent yet. */
  progress?: readonly [fraction: number, text: string] | undefined;
  progressSentAt?: number;
}

/** Receives whether the job was still reserved, or the error if the outcome was not recorded. */
export type OutcomeCallback = Callback<boolean>;

export interface Consumer {
  subscribed(): void;
  /** Call the handler of a job now, and `free` and `forget` when it has ended. */
  start(job: Reservation): void;
  abort(job: Reservation, reason: AbortReason): void;
  /** A signal may have arrived, and the job now has at most `count` checkpoints. */
  signalStored(job: Reservation, count: number): void;
  error(error: RaftdError): void;
}

export interface SubscriptionOptions {
  readonly tubes: readonly string[];
  readonly concurrency: number;
  /** Undefined adapts to the speed of the jobs. */
  readonly prefetch: number | undefined;
}

/** The subscription as the cluster knows it. */
interface Stream {
  readonly id: number;
  /** The cluster uses this to tell running jobs from prefetched ones. */
  readonly concurrency: number;
  credit: number;
  /** The number of the last delivery. */
  received: number;
  unconfirmedBytes: number;
  mustEnd: boolean;
  /** The jobs from earlier streams. After a crash, the cluster would blame others for them too. */
  readonly inherited: readonly Reservation[];
}

export class Subscription implements SessionListener {
  /** All reserved jobs, by token. */
  readonly #held = new Map<number, Reservation>();
  #waiting: Reservation[] = [];
  /** The jobs whose handlers occupy a slot, even if their reservations have ended. */
  readonly #running = new Set<Reservation>();
  readonly #deletes = new Map<Reservation, { result: Buffer; done: OutcomeCallback }>();
  #deleteCount = 0;

  #stream: Stream | undefined;
  /** Whether a request that opens or ends a stream is pending. */
  #isChanging = false;
  /** Whether the stream needs a flow request, because a reconnection has suspended it. */
  #isSuspended = false;
  #subscribeAt = 0;
  #lastRefusal = "";
  #pendingRequests = 0;
  #onStopped: (() => void) | undefined;

  readonly #adaptive: AdaptivePrefetch | undefined;
  #concurrency: number;
  #prefetch: number;
  #prefetchedAt = 0;

  constructor(
    private readonly session: Session,
    readonly options: SubscriptionOptions,
    private readonly consumer: Consumer,
  ) {
    const { tubes, concurrency, prefetch } = options;
    if (prefetch === undefined) this.#adaptive = new AdaptivePrefetch(session, tubes);
    this.#concurrency = concurrency;
    this.#prefetch = prefetch ?? 0;
    session.listeners.add(this);
    session.wake();
  }

  // -- calls of the consumer ----------------------------------------------------------------------

  get concurrency(): number {
    return this.#concurrency;
  }

  set concurrency(value: number) {
    this.#concurrency = value;
    this.session.wake();
  }

  get hasWaitingJobs(): boolean {
    return this.#waiting.length > 0;
  }

  get isStopping(): boolean {
    return this.#onStopped !== undefined;
  }

  isHeld(job: Reservation): boolean {
    return this.#held.get(job.token) === job;
  }

  /** Send a request for a running job. It has no timeout. */
  send<T>(request: Request<T>, done: Callback<T>): void {
    this.#submit(request, done);
  }

  /** Send an outcome. If it is rejected, the job stays reserved, and another outcome can follow. */
  report(job: Reservation, outcome: Change, done: OutcomeCallback): void {
    this.#submit(outcome, (missed) => {
      if (!(missed instanceof Refused)) this.forget(job);
      done(missed instanceof RaftdError ? missed : missed.length === 0);
    });
  }

  /** Delete a job, together with the others that end at about the same time if its result fits. */
  delete(job: Reservation, done: OutcomeCallback, result?: protocol.Result): void {
    if (result && !protocol.canList(result, this.session.clusterLevel)) {
      this.report(job, protocol.remove([job], result), done);
      return;
    }
    this.#deletes.set(job, { result: result ?? protocol.EMPTY, done });
    this.#deleteCount++;
    this.session.wake();
  }

  /** Give the slot of a job to the next one, which need not wait for the commit of the outcome. */
  free(job: Reservation, durationMs: number): void {
    if (this.#running.delete(job)) this.#adaptive?.jobEnded(durationMs, job.group !== "");
    this.session.wake();
  }

  /** Stop renewing a reservation. */
  forget(job: Reservation): void {
    if (this.isHeld(job)) this.#held.delete(job.token);
  }

  /** Start no further jobs. `done` is called when all jobs have been released or finished. */
  stop(done: () => void): void {
    this.#onStopped = done;
    this.session.wake();
  }

  // -- events of the session ----------------------------------------------------------------------

  get tubeCount(): number {
    return this.options.tubes.length;
  }

  get holdsJobs(): boolean {
    return this.#held.size > 0;
  }

  attached(isResumed: boolean): void {
    this.#isSuspended = isResumed;
    if (isResumed) {
      this.#releaseWaiting((job) => !this.#canStart(job));
      // This recovers the stop notices that were lost with the connection.
      this.#touch([...this.#held.values()]);
      for (const job of this.#running) this.consumer.signalStored(job, Infinity);
    } else {
      this.#stream = undefined;
      for (const job of [...this.#held.values()]) this.#lose(job, "lost");
    }
  }

  interrupted(error: RaftdError): void {
    this.consumer.error(error);
  }

  pushed(push: Push): void {
    const stream = this.#stream;
    if (push.type === "signal") {
      const job = this.#held.get(push.token);
      if (job) this.consumer.signalStored(job, push.count);
    } else if (push.type === "stop") {
      const job = this.#held.get(push.token);
      if (!job || (job.needsCleanup && push.reason === "cancelled")) return;
      if (push.reason === "timeLimit") this.#lose(job, push.reason);
      else if (this.#waiting.includes(job)) this.#releaseWaiting((other) => other === job);
      else this.consumer.abort(job, push.reason);
    } else if (push.subscription !== stream?.id) {
      // The jobs of an ended stream are listed in the reply that confirms its end.
    } else if (push.type === "end") {
      this.#stream = undefined;
      this.#releaseWaiting(() => true);
      this.#refused(push.error);
    } else if (push.number > stream.received) {
      const arrivedAt = this.session.clock.now - this.session.clock.unreadMs;
      // V8 takes microseconds to add properties after a spread.
      const job = { arrivedAt, touchedAt: arrivedAt, ...push.delivery };
      stream.received = push.number;
      stream.credit = Math.max(0, stream.credit - 1);
      stream.unconfirmedBytes += job.body.length + 4 * job.headers.flat().join("").length;
      this.#held.set(job.token, job);
      this.#waiting.push(job);
    }
  }

  tick(): void {
    // The job stays reserved, so that its retry does not start beside the handler.
    for (const job of this.#running) {
      const elapsedMs = this.session.clock.now - (job.startedAt as number);
      const isOverdue = job.timeLimitMs && elapsedMs >= job.timeLimitMs;
      if (isOverdue && this.isHeld(job)) this.consumer.abort(job, "timeLimit");
    }
    if (this.session.isAttached) for (const job of this.#held.values()) this.#sendProgress(job);
    if (this.#adaptive && this.#stream) this.#adapt(this.#adaptive, this.#stream);
  }

  get hasDueOutcomes(): boolean {
    if (!this.#deletes.size) return false;
    const isBusy = this.session.operationsInFlight >= BUSY_OPERATIONS;
    const mayCollect = this.#prefetch > 0 && this.#deleteCount > PROMPT_DELETES && !this.#onStopped;
    return [...this.#deletes.keys()].some((job) => job.timeLimitMs || !(isBusy && mayCollect));
  }

  flush(): void {
    this.#renew();
    if (this.hasDueOutcomes) this.#sendDeletes();

    const { isStopping } = this;
    if (this.#isChanging) return;
    const stream = this.#stream;
    if (stream && stream.concurrency !== this.#concurrency) stream.mustEnd = true;
    if (stream && (isStopping || stream.mustEnd)) this.#unsubscribe(stream);
    else if (stream) this.#sendCredit(stream);
    else if (!isStopping) this.#subscribe();
    else if (!this.#pendingRequests && !this.#held.size) this.#close();
  }

  takeJob(willSend: boolean): (() => void) | undefined {
    const slotsAreFull = this.#running.size >= this.#concurrency;
    if (slotsAreFull || this.#onStopped || this.#stream?.mustEnd) return undefined;
    const job = this.#waiting.find((job) => this.#canStart(job));
    // The start of a time limit must be sent before the handler is called.
    if (!job || (job.timeLimitMs && !willSend)) return undefined;
    if (job.timeLimitMs) {
      this.#change((jobs) => protocol.startTimeLimit(jobs, STOP_MS, this.session.level), [job]);
    }
    this.#waiting.splice(this.#waiting.indexOf(job), 1);
    this.#running.add(job);
    job.startedAt = this.session.clock.now;
    return () => this.consumer.start(job);
  }

  /** This can happen after the worker has given up waiting, because a stream could still open. */
  #close(): void {
    this.session.listeners.delete(this);
    this.#onStopped?.();
  }

  // -- the stream ---------------------------------------------------------------------------------

  /** The number of further jobs that the worker has room for. */
  get #room(): number {
    return this.#concurrency + this.#prefetch - this.#running.size - this.#waiting.length;
  }

  #subscribe(): void {
    if (!this.session.isAttached || this.session.clock.now < this.#subscribeAt) return;
    if (this.#adaptive) this.#prefetch = 0;
    const [{ tubes }, concurrency] = [this.options, this.#concurrency];
    const [credit, inherited] = [Math.max(0, this.#room), [...this.#running]];
    this.#isChanging = true;
    this.#isSuspended = false;
    this.#submit(protocol.subscribe(tubes, credit, concurrency), (id) => {
      this.#isChanging = false;
      if (!(id instanceof RaftdError)) {
        this.#stream = {
          id,
          concurrency,
          credit,
          inherited,
          received: 0,
          unconfirmedBytes: 0,
          mustEnd: false,
        };
        this.#lastRefusal = "";
        this.consumer.subscribed();
      } else if (!(id instanceof OutcomeUnknown)) {
        this.#refused(id);
      }
    });
  }

  #refused(error: RaftdError): void {
    this.#subscribeAt = this.session.clock.now + RESUBSCRIBE_MS;
    if (error.message !== this.#lastRefusal) this.consumer.error(error);
    this.#lastRefusal = error.message;
  }

  #unsubscribe(stream: Stream): void {
    this.#stream = undefined;
    this.#isChanging = true;
    this.#submit(protocol.unsubscribe(stream.id), (unconfirmed) => {
      this.#isChanging = false;
      if (unconfirmed instanceof RaftdError) return;
      this.#change(
        protocol.release,
        unconfirmed.filter((job) => !this.#held.has(job.token)),
      );
    });
    this.#releaseWaiting(() => true); // after the end, or the jobs would return to this stream
  }

  #sendCredit(stream: Stream): void {
    const credit = Math.max(0, this.#room - stream.credit);
    const isDue = credit > this.#prefetch / 2 || stream.unconfirmedBytes >= CONFIRM_BYTES;
    if (!this.session.isAttached || !(isDue || this.#isSuspended)) return;
    this.#isSuspended = false;
    stream.credit += credit;
    stream.unconfirmedBytes = 0;
    this.#submit(protocol.flow(stream.id, stream.received, credit), (result) => {
      if (result instanceof RaftdError) stream.mustEnd = true;
    });
  }

  #adapt(adaptive: AdaptivePrefetch, stream: Stream): void {
    const { now } = this.session.clock;
    const count = adaptive.measure(this.#concurrency);
    this.#prefetch = stream.inherited.some((job) => this.#running.has(job)) ? 0 : count;
    if (this.#prefetch) this.#prefetchedAt = now;

    const slotsAreFull = this.#running.size >= this.#concurrency;
    const isStuck = slotsAreFull && now - (this.#waiting[0]?.arrivedAt ?? now) >= MAX_WAIT_MS;
    const hasSurplus = stream.credit > this.#room && now - this.#prefetchedAt >= SETTLE_MS;
    if (this.session.isAttached && (isStuck || hasSurplus)) stream.mustEnd = true;
  }

  // -- reserved jobs ------------------------------------------------------------------------------

  /** Return whether a job is still worth starting. A blocked event loop can outlast its ttr. */
  #canStart(job: Reservation): boolean {
    const { now } = this.session.clock;
    const hasExpired = now >= job.arrivedAt + job.ttlLeftMs || now >= job.touchedAt + job.ttrMs;
    return (!job.isCancelled || job.needsCleanup) && !hasExpired;
  }

  /** Touch the jobs that are due, except the waiting jobs for which it may be too late. */
  #renew(): void {
    const { now } = this.session.clock;
    const isOlder = (job: Reservation, part: number) => now >= job.touchedAt + part * job.ttrMs;
    const due = this.session.isAttached
      ? [...this.#held.values()].filter((job) => isOlder(job, 1 / TOUCHES_PER_TTR))
      : [];
    const late = due.find((job) => isOlder(job, WARNING_FRACTION));
    if (late) this.consumer.error(explainBlock(now - late.touchedAt, late));
    this.#releaseWaiting((job) => !this.#canStart(job));
    this.#touch(due.filter((job) => this.isHeld(job)));
  }

  #sendDeletes(): void {
    const deletes = new Map(this.#deletes);
    this.#deletes.clear();
    const toResult = (job: Reservation) => deletes.get(job)?.result ?? protocol.EMPTY;
    const remove = (jobs: Reservation[]) => protocol.removeWithResults(jobs, jobs.map(toResult));
    for (const [haveResults, all] of Map.groupBy(deletes.keys(), (job) => !!toResult(job).length)) {
      this.#change(haveResults ? remove : protocol.remove, all, (job, outcome) => {
        this.forget(job);
        deletes.get(job)?.done(outcome);
      });
    }
  }

  #sendProgress(job: Reservation): void {
    const { now } = this.session.clock;
    if (!job.progress || now < (job.progressSentAt ?? -Infinity) + PROGRESS_INTERVAL_MS) return;
    this.#submit(protocol.reportProgress(job, ...job.progress));
    job.progress = undefined;
    job.progressSentAt = now;
  }

  #touch(jobs: Reservation[]): void {
    for (const job of jobs) job.touchedAt = this.session.clock.now;
    this.#change(protocol.touch, jobs, (job, isReserved) => {
      if (isReserved === false) this.#lose(job, "lost");
    });
  }

  #lose(job: Reservation, reason: AbortReason): void {
    if (!this.isHeld(job)) return;
    this.forget(job);
    this.#waiting = this.#waiting.filter((other) => other !== job);
    this.consumer.abort(job, reason);
  }

  #releaseWaiting(matches: (job: Reservation) => boolean): void {
    this.#release(this.#waiting.filter(matches));
    this.#waiting = this.#waiting.filter((job) => this.isHeld(job));
  }

  #release(jobs: Reservation[]): void {
    for (const job of jobs) this.forget(job);
    this.#change(protocol.release, jobs);
  }

  /** Apply an operation to any number of jobs, and pass the result for each job to `done`. */
  #change<Job extends Delivery>(
    operation: (jobs: Job[]) => Change,
    jobs: Job[],
    done?: (job: Job, result: boolean | RaftdError) => void,
  ): void {
    // A reply lists only IDs. If a job occurs twice, its older reservation is the one that ended.
    const sorted = jobs.toSorted((a, b) => (a.token < b.token ? -1 : 1));
    while (sorted.length) {
      const batch = sorted.splice(0, protocol.MAX_JOBS_PER_OPERATION);
      this.#submit(operation(batch), (missed) => {
        for (const job of batch) {
          done?.(job, missed instanceof RaftdError ? missed : !removeOnce(missed, job.id));
        }
      });
    }
  }

  #submit<T>(request: Request<T>, done?: Callback<T>): void {
    this.#pendingRequests++;
    this.session.submit(request, (result) => {
      this.#pendingRequests--;
      done?.(result);
    });
  }
}

/** Remove the first occurrence of `id`. Return whether there was one. */
function removeOnce(ids: number[], id: number): boolean {
  const index = ids.indexOf(id);
  if (index >= 0) ids.splice(index, 1);
  return index >= 0;
}

function explainBlock(elapsedMs: number, job: Reservation): RaftdError {
  return new RaftdError(
    `the event loop was blocked, so job ${job.id} was not renewed for up to ` +
      `${Math.round(elapsedMs)} ms, and its time to run is ${job.ttrMs} ms; ` +
      "raise ttrMs, or move the work to a worker thread",
  );
}
