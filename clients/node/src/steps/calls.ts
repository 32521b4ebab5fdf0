/** The arguments, names and values of steps, waits and children. `journal.ts` has the rules. */

import { AsyncLocalStorage } from "node:async_hooks";
import * as check from "../arguments.js";
import { parse, stringify } from "../core/json.js";
import { EMPTY } from "../core/protocol.js";
import { describe } from "../outcomes.js";
import { encodePolicy } from "../policies.js";
import { type JobOptions, type Payload, toJob } from "../puts.js";
import { DeadLetter, kindOf } from "../verdicts.js";
import type { Key } from "./checkpoints.js";
import type { Call, Operation, StepOptions, Wait } from "./operations.js";

/** The type of a value after its conversion to JSON and back. A `Date` becomes a string. */
export type Stored<T> = unknown extends T
  ? T
  : T extends { toJSON(): infer Json }
    ? Stored<Json>
    : T extends Unstorable
      ? never
      : T extends bigint
        ? number | bigint
        : T extends readonly unknown[]
          ? { [Index in keyof T]: StoredItem<T[Index]> }
          : T extends string | number | boolean | null | undefined
            ? T
            : { [Key in keyof T]: Stored<T[Key]> };
type Unstorable =
  symbol | ((...values: never[]) => unknown) | ReadonlyMap<unknown, unknown> | ReadonlySet<unknown>;
type StoredItem<T> = T extends void ? null : Stored<T>;

export interface Withdrawable {
  /** Withdraws the call when it has lost a race. It then rejects with the signal's reason. */
  signal?: AbortSignal | undefined;
}

export interface ChildWaitOptions extends Withdrawable {
  /** By default, there is no limit. */
  timeoutMs?: number | undefined;
}

export interface WaitForOptions extends ChildWaitOptions {
  /** Whether the signal is a mailbox, from which each wait takes the oldest unread value. */
  repeats?: boolean | undefined;
}

/** A job that `Job.spawn` has put. */
export interface Child {
  readonly id: number;
  /**
   * Wait without a worker until all children have ended, and return the JSON result of this one,
   * or undefined if it has returned nothing. Rejects with `ChildFailed` unless the child is done.
   * If the result is missing, the job is buried.
   */
  result<Result = unknown>(options?: Withdrawable): Promise<Result>;
  /** Wait like `result`, but only for this child. Rejects with `TimedOut` after the timeout. */
  wait<Result = unknown>(options?: ChildWaitOptions): Promise<Result>;
}

export type ChildOptions = Omit<JobOptions, "parent">;

/** The storage of a job's steps. Each value is JSON, or empty. */
export interface Performer {
  perform(operation: Operation): Promise<Buffer>;
  /** End the attempt with a mistake that every attempt would repeat, even if it is caught. */
  reject(mistake: DeadLetter, step: string): void;
  /** Call the function of a clean-up, for whose end a cancelled job waits. */
  cleanUp<T>(run: () => T): T | Promise<T>;
}

/** The part of a handler that is running. */
interface Scope {
  readonly owner: Calls;
  readonly isCleanup: boolean;
  readonly step?: string;
  readonly signal?: AbortSignal | undefined;
}

const STEP_OPTIONS = ["maxAttempts", "backoff", "retryOn", "timeLimitMs", "keep", "signal"];
const scopes = new AsyncLocalStorage<Scope>();

/** Return whether the caller is inside a step of any job. */
export function isInStep(): boolean {
  return scopes.getStore()?.step !== undefined;
}

export class Calls {
  /** For each name, the number of its steps, sleeps, children and timed waits for children. */
  readonly #uses = new Map<string, number>();
  /** For each name, the last wait that uses its signals, and whether that wait is still open. */
  readonly #waits = new Map<string, { wait: Wait; isOpen: boolean }>();

  constructor(
    private readonly performer: Performer,
    private readonly jobId: number,
  ) {}

  /** The signal of the running step, if it has a time limit. */
  get signal(): AbortSignal | undefined {
    return this.#scope?.signal;
  }

  step(name: string, run: () => unknown, options: StepOptions): Promise<unknown> {
    return this.#call(async (perform) => {
      this.#check("step", () => check.stepName(name));
      if (typeof run !== "function")
        this.#reject(`step("${name}") needs a function, not its result`);
      this.#check(name, () => checkStepOptions(options));
      const compute = async () => this.#encode(await run());
      if (this.#scope?.step) return decode(await compute()); // the outer step stores the outcome
      const call = this.#toCall(this.#count(name), options);
      const scope = { owner: this, isCleanup: call.isCleanup, step: name };
      const inScope = (signal?: AbortSignal) => scopes.run({ signal, ...scope }, compute);
      return decode(await perform({ kind: "step", options, run: inScope, ...call }));
    });
  }

  sleep(name: string, durationMs: number, options: Withdrawable): Promise<unknown> {
    return this.#call(async (perform) => {
      this.#checkName("sleep", name);
      this.#check(name, () => check.checkOptions(options, ["signal"]));
      const timeoutMs = this.#check(name, () => toTimeoutMs("the duration", durationMs));
      const call = this.#toCall(this.#count(name), options);
      await this.#wait({ kind: "sleep", timeoutMs, ...call }, perform);
    });
  }

  waitFor(name: string, options: WaitForOptions): Promise<unknown> {
    return this.#call(async (perform) => {
      this.#checkName("waitFor", name);
      const timeoutMs = this.#checkTimeout(name, options, "repeats");
      const last = this.#waits.get(name)?.wait;
      const call = this.#toCall({ name, use: (last?.use ?? 0) + 1 }, options);
      const wait: Wait = { kind: options.repeats ? "mailbox" : "signal", timeoutMs, ...call };
      const body = await this.#wait(wait, perform);
      try {
        return decode(body);
      } catch {
        const number = (wait.slot ?? 1) > 1 ? ` --number ${wait.slot}` : "";
        const command = `raftd signal ${this.jobId} ${quote(name)} VALUE --replace${number}`;
        const remedy = `replace it with \`${command}\`, and then replay the job`;
        this.#reject(`the value of signal "${name}" is not JSON; ${remedy}`);
      }
    });
  }

  spawn(name: string, tube: string, options: Payload & ChildOptions): Promise<Child> {
    return this.#call(async (perform) => {
      this.#checkName("spawn", name);
      const put = this.#check(name, () => toJob(tube, options));
      if (put.parent) this.#reject(`the child "${name}" cannot have another parent`);
      const key = this.#count(name);
      const id = Number(await perform({ kind: "spawn", put, ...this.#toCall(key, {}) }));
      return {
        id,
        result: (options = {}) => this.#join(key, id, "result", options),
        wait: (options = {}) => this.#join(key, id, "wait", options),
      };
    });
  }

  cleanUp<T>(run: () => T): Promise<Awaited<T>> {
    return this.#call(async (): Promise<Awaited<T>> => {
      if (typeof run !== "function") this.#reject("cleanUp() needs a function, not its result");
      const scope = { ...this.#scope, owner: this, isCleanup: true };
      return await this.performer.cleanUp(() => scopes.run(scope, run));
    });
  }

  checkOutsideStep(call: string): void {
    if (!this.#scope?.step) return;
    this.#reject(`${call} is inside a step, which later attempts skip; call it from the handler`);
  }

  #join<T>(key: Key, id: number, method: string, options: ChildWaitOptions): Promise<T> {
    const { name } = key;
    return this.#call(async (perform) => {
      this.checkOutsideStep(`the ${method}() of "${name}"`);
      if (method === "result") this.#check(name, () => check.checkOptions(options, ["signal"]));
      const timeoutMs = this.#checkTimeout(name, options);
      const timer = timeoutMs === Infinity ? undefined : { timeoutMs, ...this.#count(name) };
      const [isForAll, call] = [method === "result", this.#toCall(key, options)];
      const body = await perform({ kind: "join", id, isForAll, timer, ...call });
      const remedy = "its handler must return an object, or JSON.stringify(text)";
      return decode(body, `the result of child "${name}" is not JSON; ${remedy}`) as T;
    });
  }

  async #wait(wait: Wait, perform: Performer["perform"]): Promise<Buffer> {
    const { kind, name } = wait;
    const [last, entry] = [this.#waits.get(name), { wait, isOpen: true }];
    if (last && last.wait.kind !== kind) {
      this.#reject(`the name "${name}" is used for a ${last.wait.kind} and for a ${kind}`);
    }
    const remedy = "keep the promise of the first wait, or withdraw it with the option signal";
    if (kind === "signal" && last && !last.wait.isWithdrawn) {
      this.#reject(`the signal "${name}" is awaited twice; ${remedy}, or set the option repeats`);
    }
    // The loser of a race would take a value that nobody reads.
    if (kind === "mailbox" && last?.isOpen && !last.wait.signal) {
      this.#reject(`the mailbox "${name}" is awaited twice at the same time; ${remedy}`);
    }
    this.#waits.set(name, entry);
    try {
      return await perform(wait);
    } finally {
      entry.isOpen = false;
    }
  }

  /** Return the result of `body` as a promise that marks its operation when it is awaited. */
  #call<T>(body: (perform: Performer["perform"]) => Promise<T>): Promise<T> {
    let operation: Operation | undefined;
    const result = body((each) => {
      operation = each;
      return this.performer.perform(each);
    });
    const promise = new CallPromise<T>((resolve, reject) => result.then(resolve, reject));
    promise.catch(() => {}); // a rejection must not crash the process before it is awaited
    promise.call = operation;
    return promise;
  }

  get #scope(): Scope | undefined {
    const scope = scopes.getStore();
    return scope?.owner === this ? scope : undefined;
  }

  #count(name: string): Key {
    const use = (this.#uses.get(name) ?? 0) + 1;
    this.#uses.set(name, use);
    return { name, use };
  }

  #toCall({ name, use }: Key, { signal }: Withdrawable): Call {
    if (signal) this.#check(name, () => check.checkSignal(signal));
    return { name, use, signal, isCleanup: Boolean(this.#scope?.isCleanup) };
  }

  #checkName(method: string, name: string): void {
    this.#check(method, () => check.stepName(name));
    this.checkOutsideStep(`${method}("${name}")`);
  }

  #checkTimeout(name: string, options: ChildWaitOptions, ...others: string[]): number {
    return this.#check(name, () => {
      check.checkOptions(options, ["timeoutMs", "signal", ...others]);
      return toTimeoutMs("timeoutMs", options.timeoutMs ?? Infinity);
    });
  }

  #encode(value: unknown): Buffer {
    if (kindOf(value)) throw value;
    try {
      return encode(value, "result");
    } catch (error) {
      this.#reject(`the step has run, but its result cannot be stored: ${describe(error).message}`);
    }
  }

  #check<T>(subject: string, convert: () => T): T {
    try {
      return convert();
    } catch (error) {
      this.#reject(`invalid argument for "${subject}": ${(error as Error).message}`);
    }
  }

  #reject(problem: string): never {
    const mistake = new DeadLetter(problem);
    this.performer.reject(mistake, this.#scope?.step ?? "");
    throw mistake;
  }
}

/** A promise that tells the loser of a race from a call without `await`. */
class CallPromise<T> extends Promise<T> {
  call: Call | undefined;

  static override get [Symbol.species](): PromiseConstructor {
    return Promise;
  }

  // biome-ignore lint/suspicious/noThenProperty: `await` calls this method of a subclass
  override then<A = T, B = never>(
    onFulfilled?: ((value: T) => A | PromiseLike<A>) | null,
    onRejected?: ((reason: unknown) => B | PromiseLike<B>) | null,
  ): Promise<A | B> {
    if (this.call) this.call.isAwaited = true;
    return super.then(onFulfilled, onRejected);
  }
}

/** Quote a word for a shell, like Python's `shlex`. The timeline looks for that form. */
function quote(word: string): string {
  return /[^\w@%+=:,./-]/.test(word) ? `'${word.replaceAll("'", `'"'"'`)}'` : word;
}

function checkStepOptions(options: StepOptions): void {
  check.checkOptions(options, STEP_OPTIONS);
  const { maxAttempts, backoff, retryOn, timeLimitMs } = options;
  if ((maxAttempts ?? backoff ?? timeLimitMs) !== undefined) {
    encodePolicy({ maxAttempts, backoff, timeLimitMs });
  }
  if (retryOn !== undefined && typeof retryOn !== "function") {
    throw check.invalid("retryOn", "a function", retryOn);
  }
}

export function encode(value: unknown, name = "value"): Buffer {
  return value === undefined ? EMPTY : Buffer.from(stringify(value, name));
}

export function decode(body: Buffer, problem = "the stored result of a step is not JSON"): unknown {
  try {
    return body.length ? parse(body.toString()) : undefined;
  } catch (cause) {
    throw new SyntaxError(problem, { cause });
  }
}

function toTimeoutMs(name: string, value: number): number {
  return value === Infinity ? value : check.delay(value, name);
}
