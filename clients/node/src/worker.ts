import { AsyncLocalStorage, AsyncResource } from "node:async_hooks";
import { EventEmitter } from "node:events";
import * as check from "./arguments.js";
import { Attempt, type AttemptHost } from "./attempt.js";
import { MAX_CREDIT } from "./core/protocol.js";
import { type Reservation, Subscription } from "./core/subscription.js";
import type { Driver } from "./driver.js";
import { OutcomeUnknown } from "./errors.js";
import type { Job } from "./job.js";
import { describe } from "./outcomes.js";
import type { Tracing } from "./tracing.js";

const MAX_TUBES = 5000;
/** Kubernetes kills a process 30 seconds after SIGTERM. */
const DEFAULT_GRACE_MS = 25_000;
/** The time that aborted handlers have to clean up, and then the time for releasing their jobs. */
const CLEANUP_TIMEOUT_MS = 1500;
const RELEASE_TIMEOUT_MS = 3000;
const MAX_TIMER_MS = 2 ** 31 - 1;

/** The part of `console`, pino or winston that the client uses. */
export interface Logger {
  warn(message: string): void;
}

/** A function that processes a job. Returning completes the job, and throwing fails the attempt. */
export type Handler<J = Job, Result = unknown> = (job: J) => Result | PromiseLike<Result>;

export interface WorkOptions {
  /** The number of jobs that run at the same time. The default is 1. */
  concurrency?: number | undefined;
  /** The number of further jobs to reserve in advance. By default, it adapts to their speed. */
  prefetch?: number | undefined;
}

export interface StopOptions {
  /** The time that running jobs have to finish. The default is 25 seconds. */
  graceMs?: number | undefined;
}

export interface WorkerEvents<J = Job, Result = unknown> {
  /** The cluster has recorded that the job is done. */
  completed: [job: J, result: Result];
  /** The job waits without a worker for the checkpoint `awaits`, such as "signal:approval". */
  suspended: [job: J, awaits: string];
  /** The cluster has recorded a failed attempt or try. Without a listener, it is logged. */
  failed: [job: J, error: Error];
  /** The failed attempt was the job's last, or its error is final. This follows `failed`. */
  dead: [job: J, error: Error];
  /** A problem that the worker survives, such as an outage. Without a listener, it is logged. */
  error: [error: Error];
}

/** A running worker, as returned by `Client.work`. It keeps the process alive until it stops. */
export class Worker<J = Job, Result = unknown> extends EventEmitter<WorkerEvents<J, Result>> {
  /** Resolves when the worker first waits for jobs, or has stopped. It never rejects. */
  readonly ready: Promise<void>;
  /** Resolves when the worker has stopped. It never rejects. */
  readonly done: Promise<void>;
  readonly #subscription: Subscription;
  readonly #attempts = new Map<Reservation, Attempt>();
  readonly #logger: Logger;
  /** Runs a function in the context of `work`, instead of that of the call that has connected. */
  readonly #inOwnContext = AsyncLocalStorage.snapshot();
  readonly #ready = Promise.withResolvers<void>();
  readonly #stopped = Promise.withResolvers<void>();
  #released: Promise<void> | undefined;

  /** @internal */
  constructor(
    driver: Driver,
    { logger, tracing }: { logger: Logger; tracing: Tracing | undefined },
    names: readonly string[],
    handler: Handler<J, Result>,
    options: WorkOptions,
  ) {
    super();
    check.checkOptions(options, ["concurrency", "prefetch"]);
    const { concurrency = 1, prefetch } = options;
    const tubes = [...new Set(names.map(check.tubeName))];
    check.integer("the number of tubes", tubes.length, 1, MAX_TUBES);
    check.integer("concurrency", concurrency, 1, MAX_CREDIT);
    check.integer("prefetch", prefetch ?? 0, 0, MAX_CREDIT - concurrency);
    if (typeof handler !== "function") throw check.invalid("the handler", "a function", handler);

    this.#logger = logger;
    this.#subscription = new Subscription(
      driver.findSession(tubes.length),
      { tubes, concurrency, prefetch },
      {
        subscribed: () => this.#ready.resolve(),
        start: (reservation) =>
          this.#inOwnContext(() => this.#start(new Attempt(host, reservation))),
        abort: (reservation, reason) => this.#attempts.get(reservation)?.abort(reason),
        signalStored: (reservation, count) => this.#attempts.get(reservation)?.signalStored(count),
        // No listener may run between the decision to start a job and the call of its handler.
        error: (error) => queueMicrotask(() => this.#reportError(error)),
      },
    );
    const host: AttemptHost = {
      subscription: this.#subscription,
      tubes,
      tracing,
      handler: (job) => handler(job as J),
      completed: (job, result) => this.#notify("completed", [job, result]),
      suspended: (job, awaits) => this.#notify("suspended", [job, awaits]),
      failed: (job, error, isDead, step, count) => {
        this.#reportFailure(job, error, step, count);
        if (isDead) this.#notify("dead", [job, error]);
      },
      error: (error) => this.#reportError(error),
    };
    this.ready = this.#ready.promise;
    this.done = this.#stopped.promise.then(driver.hold());
  }

  /** The number of jobs that run at the same time. Lowering it lets the running jobs finish. */
  get concurrency(): number {
    return this.#subscription.concurrency;
  }

  set concurrency(value: number) {
    const max = MAX_CREDIT - (this.#subscription.options.prefetch ?? 0);
    this.#subscription.concurrency = check.integer("concurrency", value, 1, max);
  }

  /**
   * Stop gracefully: release the jobs that have not started, and wait for the others. After
   * `graceMs`, abort those, wait briefly for their handlers, and release them too. A released job
   * does not count as failed. The event `error` reports each handler that is still running. A job
   * with steps is released after its current step.
   *
   * Another call can shorten the grace period.
   */
  async stop(options: StopOptions = {}): Promise<void> {
    check.checkOptions(options, ["graceMs"]);
    const graceMs = Math.min(options.graceMs ?? DEFAULT_GRACE_MS, MAX_TIMER_MS);
    check.duration("graceMs", graceMs);
    this.#released ??= new Promise((resolve) => this.#subscription.stop(resolve));

    await this.#waitFor(this.#attemptsEnded(), graceMs);
    for (const attempt of this.#attempts.values()) attempt.abort("stopped");
    await this.#waitFor(this.#attemptsEnded(), CLEANUP_TIMEOUT_MS);
    for (const attempt of this.#attempts.values()) attempt.abandon();
    await this.#waitFor(Promise.all([this.#attemptsEnded(), this.#released]), RELEASE_TIMEOUT_MS);

    for (const { id } of this.#attempts.keys()) {
      const problem = "the worker stopped before the outcome was confirmed; it may run again";
      this.#reportError(new OutcomeUnknown(`job ${id}: ${problem}`));
    }
    this.#attempts.clear();
    this.#ready.resolve();
    this.#stopped.resolve();
    await this.done;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.stop();
  }

  #start(attempt: Attempt): void {
    this.#attempts.set(attempt.reservation, attempt);
    void attempt.done.then(() => this.#attempts.delete(attempt.reservation));
    // With a resource of its own, a handler that calls `enterWith` does not affect later jobs.
    new AsyncResource("raftd.job").runInAsyncScope(() => attempt.callHandler());
  }

  #attemptsEnded(): Promise<unknown> {
    return Promise.all(this.#attempts.values().map((attempt) => attempt.done));
  }

  /** Wait for `event`, but at most for `timeoutMs`, or until another call of `stop` has ended. */
  async #waitFor(event: Promise<unknown>, timeoutMs: number): Promise<void> {
    const { promise: timeout, resolve } = Promise.withResolvers<void>();
    const timer = setTimeout(resolve, timeoutMs);
    await Promise.race([event, timeout, this.done]);
    clearTimeout(timer);
  }

  #reportFailure(job: Job, error: Error, step: string, count = job.attempt): void {
    if (this.#notify("failed", [job, error])) return;
    const { message, stack } = describe(error);
    const attempt = `attempt ${count}${step && ` in step "${step}"`}`;
    this.#log(`job ${job.id} in tube ${job.tube} failed ${attempt}: ${stack || message}`);
  }

  #reportError(error: Error): void {
    if (!this.#notify("error", [error])) this.#log(error.message);
  }

  /** Call the listeners of an event, which cannot disturb the worker. Return whether it has any. */
  #notify(event: keyof WorkerEvents, values: unknown[]): boolean {
    const listeners = (this as EventEmitter).rawListeners(event);
    for (const listener of listeners) {
      const call = async () => listener.apply(this, values);
      this.#inOwnContext(call).catch((error) =>
        this.#log(`a "${event}" listener threw ${describe(error).message}`),
      );
    }
    return listeners.length > 0;
  }

  #log(message: string): void {
    try {
      this.#logger.warn(`raftd: ${message}`);
    } catch {
      console.warn(`raftd: ${message}`);
    }
  }
}
