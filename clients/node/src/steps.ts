/** The arguments and values of steps, waits and children. `journal.ts` has the rules. */

import { AsyncLocalStorage } from "node:async_hooks";
import * as check from "./arguments.js";
import { parse, stringify } from "./core/json.js";
import { EMPTY, type Put } from "./core/protocol.js";
import { describe } from "./outcomes.js";
import { type JobOptions, type Payload, toJob } from "./puts.js";
import { DeadLetter, kindOf } from "./verdicts.js";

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

/** A job that `Job.spawn` has put. */
export interface Child {
  readonly id: number;
  /**
   * Wait without a worker until all children have ended, and return the JSON result of this one,
   * or undefined if it has returned nothing. Rejects with `ChildFailed` unless the child is done,
   * and with `ResultGone`, which buries the job even if it is caught, if the result is missing.
   */
  result<Result = unknown>(): Promise<Result>;
}

export type ChildOptions = Omit<JobOptions, "parent">;

/** The storage of a job's steps. Each value is JSON, or empty. */
export interface Journal {
  step(name: string, run: () => Promise<Buffer>): Promise<Buffer>;
  wait(name: string, timeoutMs: number, isSleep: boolean): Promise<Buffer>;
  spawn(name: string, child: Put): Promise<number>;
  join(name: string, id: number): Promise<Buffer>;
  /** End the attempt with a mistake that every attempt would repeat, even if it is caught. */
  reject(mistake: DeadLetter, step: string): void;
}

const runningStep = new AsyncLocalStorage<{ owner: Steps; name: string }>();

export class Steps {
  readonly #names = new Set<string>();

  constructor(private readonly journal: Journal) {}

  async step(name: string, run: () => unknown): Promise<unknown> {
    const isNested = this.#currentStep !== "";
    if (!isNested) this.#claim("step", name);
    if (typeof run !== "function") this.#reject(`step("${name}") needs a function, not its result`);
    const compute = async () => this.#encode(await run());
    if (isNested) return decode(await compute()); // the outer step stores the outcome
    const step = { owner: this, name };
    return decode(await this.journal.step(name, () => runningStep.run(step, compute)));
  }

  async sleep(name: string, durationMs: number): Promise<void> {
    this.#claim("sleep", name);
    const timeoutMs = this.#check(name, () => toTimeoutMs("the duration", durationMs));
    await this.journal.wait(name, timeoutMs, true);
  }

  async waitFor(name: string, options: { timeoutMs?: number | undefined }): Promise<unknown> {
    this.#claim("waitFor", name);
    const timeoutMs = this.#check(name, () => {
      check.checkOptions(options, ["timeoutMs"]);
      return toTimeoutMs("timeoutMs", options.timeoutMs ?? Infinity);
    });
    const body = await this.journal.wait(name, timeoutMs, false);
    return decode(body, `the value of signal "${name}" is not JSON`);
  }

  async spawn(name: string, tube: string, options: Payload & ChildOptions): Promise<Child> {
    this.#claim("spawn", name);
    const put = this.#check(name, () => toJob(tube, options));
    if (put.parent) this.#reject(`the child "${name}" cannot have another parent`);
    const id = await this.journal.spawn(name, put);
    let joined: Promise<Buffer> | undefined;
    const join = async () => {
      this.checkOutsideStep(`the result() of "${name}"`);
      joined ??= this.journal.join(name, id);
      const remedy = "its handler must return an object, or JSON.stringify(text)";
      return decode(await joined, `the result of child "${name}" is not JSON; ${remedy}`);
    };
    return { id, result: () => allowLateAwait(join()) };
  }

  checkOutsideStep(call: string): void {
    if (!this.#currentStep) return;
    this.#reject(`${call} is inside a step, which later attempts skip; call it from the handler`);
  }

  get #currentStep(): string {
    const step = runningStep.getStore();
    return step?.owner === this ? step.name : "";
  }

  #claim(method: string, name: string): void {
    this.#check(method, () => check.stepName(name));
    this.checkOutsideStep(`${method}("${name}")`);
    if (this.#names.has(name)) {
      this.#reject(
        `the name "${name}" is used twice; each step, wait and child needs its own name, ` +
          "so add a counter or a key to it in a loop",
      );
    }
    this.#names.add(name);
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
    this.journal.reject(mistake, this.#currentStep);
    throw mistake;
  }
}

/** Keep a rejection from crashing the process while the handler awaits another step. */
export function allowLateAwait<T>(promise: Promise<unknown>): Promise<T> {
  promise.catch(() => {});
  return promise as Promise<T>;
}

export function encode(value: unknown, name = "value"): Buffer {
  return value === undefined ? EMPTY : Buffer.from(stringify(value, name));
}

function decode(body: Buffer, problem = "the stored result of a step is not JSON"): unknown {
  try {
    return body.length ? parse(body.toString()) : undefined;
  } catch (cause) {
    throw new SyntaxError(problem, { cause });
  }
}

function toTimeoutMs(name: string, value: number): number {
  return value === Infinity ? value : check.delay(value, name);
}
