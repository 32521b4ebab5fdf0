import * as check from "./arguments.js";
import { Content } from "./core/content.js";
import type { Children, Delivery, Put } from "./core/protocol.js";
import { type Payload, type SuccessorOptions, toSuccessor } from "./puts.js";
import {
  Calls,
  type Child,
  type ChildOptions,
  type Performer,
  type Stored,
  type WaitForOptions,
  type Withdrawable,
} from "./steps/calls.js";
import type { StepOptions } from "./steps/operations.js";

const MAX_PROGRESS_LENGTH = 200;

// biome-ignore lint/suspicious/noExplicitAny: like JSON.parse, untyped tubes have untyped payloads
export type Untyped = any;

/** What a job needs from the attempt that runs it. */
export interface JobContext {
  readonly reservation: Omit<
    Delivery,
    | "ttrMs"
    | "timeLimitMs"
    | "isCancelled"
    | "ttlLeftMs"
    | "checkpoints"
    | "needsCleanup"
    | "mustPause"
  >;
  readonly signal: AbortSignal;
  reportProgress(fraction: number, text: string): void;
  addSuccessor(put: Put): void;
  /** This is called at most once, and only if the handler uses steps. */
  openSteps(): Performer;
}

/** A job that a handler receives. `Data` is the type of `json`. */
export class Job<Data = Untyped, Tubes = Untyped, Tube = string> extends Content<Data> {
  readonly id: number;
  readonly tube: Tube;
  /** The number of this attempt, from 1. Only failures increase it, and a stored step resets it. */
  readonly attempt: number;
  /** Whether the job is dead if this attempt fails. */
  readonly isLastAttempt: boolean;
  readonly priority: number;
  readonly group: string;
  readonly headers: Readonly<Record<string, string>>;
  /** A number that increases with each reservation, for use as a fencing token. */
  readonly token: number;
  /** The ID of the job's parent, if it is a child. */
  readonly parent: number | undefined;
  /** The numbers of the job's children, if it is a parent. */
  readonly children: Children | undefined;
  readonly #context: JobContext;
  #calls: Calls | undefined;

  /** @internal */
  constructor(context: JobContext) {
    const { reservation } = context;
    super(reservation.body);
    this.#context = context;
    this.id = reservation.id;
    this.tube = reservation.tube as Tube;
    this.attempt = reservation.failures + 1;
    this.priority = reservation.priority;
    this.group = reservation.group;
    this.headers = Object.fromEntries(reservation.headers);
    this.token = reservation.token;
    this.isLastAttempt = reservation.isLastAttempt;
    this.parent = reservation.parent || undefined;
    this.children = reservation.children;
  }

  /** The time of the put. */
  get createdAt(): Date {
    return new Date(this.#context.reservation.createdMs);
  }

  /** Aborted with a `JobAborted` when the handler must stop, and at the time limit of a step. */
  get signal(): AbortSignal {
    return this.#calls?.signal ?? this.#context.signal;
  }

  /** Report progress, clamped to 0 to 1. The latest report is sent at most once a second. */
  reportProgress(fraction: number, text = ""): void {
    if (typeof fraction !== "number") throw check.invalid("fraction", "a number", fraction);
    // A rounding error, or the NaN of 0 / 0 items, must not fail the job.
    const clamped = fraction > 0 ? Math.min(fraction, 1) : 0;
    this.#context.reportProgress(clamped, check.text("text", text).slice(0, MAX_PROGRESS_LENGTH));
  }

  /** Put a job when the handler returns, in the same atomic operation that completes this job. */
  addSuccessor<Next extends keyof Tubes & string>(
    tube: Next,
    options: Payload<Tubes[Next]> & SuccessorOptions,
  ): void {
    this.#calls?.checkOutsideStep("addSuccessor()");
    this.#context.addSuccessor(toSuccessor(tube, options as Payload & SuccessorOptions));
  }

  /**
   * Call `run` unless an earlier attempt has stored its result, and return that result as it is
   * stored in JSON. `name` must be the same in each attempt, and can repeat.
   *
   * If `run` throws, the step is retried. After its last try, or for `DeadLetter`, this rejects
   * with `StepFailed`. Options that the step lacks come from the tube's policy.
   */
  step<Result>(
    name: string,
    run: () => Result,
    options: StepOptions = {},
  ): Promise<Stored<Awaited<Result>>> {
    return this.#openCalls().step(name, run, options) as Promise<Stored<Awaited<Result>>>;
  }

  /** Wait without a worker. The handler then runs again from its start, and skips stored steps. */
  sleep(name: string, durationMs: number, options: Withdrawable = {}): Promise<void> {
    return this.#openCalls().sleep(name, durationMs, options) as Promise<void>;
  }

  /** Wait like `sleep` for the value of `Client.sendSignal`. Return undefined after the timeout. */
  waitFor<Value = unknown>(
    name: string,
    options?: WaitForOptions & { timeoutMs?: never },
  ): Promise<Value>;
  waitFor<Value = unknown>(name: string, options: WaitForOptions): Promise<Value | undefined>;
  waitFor(name: string, options: WaitForOptions = {}): Promise<unknown> {
    return this.#openCalls().waitFor(name, options);
  }

  /** Put a child job, unless an earlier attempt has done so. `name` is as for a step. */
  spawn<Next extends keyof Tubes & string>(
    name: string,
    tube: Next,
    options: Payload<Tubes[Next]> & ChildOptions,
  ): Promise<Child> {
    return this.#openCalls().spawn(name, tube, options as Payload & ChildOptions);
  }

  /**
   * Call `run`, whose steps, waits and children also succeed after the job was cancelled. All other
   * calls then reject with `Cancelled`. If the handler then throws, no attempt continues without it.
   */
  cleanUp<Result>(run: () => Result): Promise<Awaited<Result>> {
    return this.#openCalls().cleanUp(run);
  }

  #openCalls(): Calls {
    this.#calls ??= new Calls(this.#context.openSteps(), this.id);
    return this.#calls;
  }
}
