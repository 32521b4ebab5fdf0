import { hostname } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";
import * as check from "./arguments.js";
import { noteCall, trackPut } from "./attempt.js";
import type {
  AnyJobInfo,
  CheckpointInfo,
  JobInfo,
  JobResult,
  Outcome,
  Page,
  Put,
  Request,
  TubeStats,
} from "./core/protocol.js";
import * as protocol from "./core/protocol.js";
import { type Session, type Timeout, WAIT_SLICE_MS } from "./core/session.js";
import { declare } from "./declarations.js";
import { Driver } from "./driver.js";
import { NotAuthorized, NotFound, RaftdError, TimedOut, Unreachable } from "./errors.js";
import type { Job, Untyped } from "./job.js";
import { decodePolicy, type Policy } from "./policies.js";
import {
  type ParentOptions,
  type Payload,
  type PutManyOptions,
  type PutOptions,
  toParent,
  toPut,
  toPutMany,
} from "./puts.js";
import { decodeSchedule, encodeSchedule, type Schedule, type ScheduleInfo } from "./schedules.js";
import { decode, encode } from "./steps/calls.js";
import { type Tracing, tracePut } from "./tracing.js";
import { ClusterUrl, type SecretOptions } from "./url.js";
import { type Handler, type Logger, type StopOptions, Worker, type WorkOptions } from "./worker.js";

const DEFAULT_URL = "raftd://127.0.0.1:11301";
const DEFAULT_TIMEOUT_MS = 10_000;
const END_SESSION_TIMEOUT = { ms: 2000 };
const MAX_NAME_LENGTH = 200;
const ERASURE_PAUSE_MS = 500;
const NEEDS_MANAGE =
  "it needs the right manage on the whole pattern, and on the tubes of dead letters and children";
const ANCESTORS =
  "these ancestors stay, or their records, and can have a copy of a result or error";
const OPTIONS = ["name", "timeoutMs", "logger", "tracing", "token", "user", "password", "tls"];
const SEARCH = ["state", "outcome", "newestFirst", "body", "error", "headers", "group"];
const OUTCOMES = ["any", "done", "dead", "cancelled", "expired", "removed"];
const SEARCH_STATES = ["ready", "delayed", "reserved", "buried", "dead", "failed"];

export interface ClientOptions extends SecretOptions {
  /** The name under which the cluster lists this client. The default is `HOST:PID`. */
  name?: string | undefined;
  /** The time after which a call fails. By default, it fails after 10 seconds without progress. */
  timeoutMs?: number | undefined;
  /** Receives the failures and errors of workers that have no listener. The default is `console`. */
  logger?: Logger | undefined;
  /** Hooks that let a trace continue through jobs. */
  tracing?: Tracing | undefined;
}

export interface WaitOptions {
  /** By default, there is no limit. */
  timeoutMs?: number | undefined;
  signal?: AbortSignal | undefined;
}

export interface SignalOptions {
  json?: unknown;
  /** Whether the value is appended to a mailbox. */
  repeats?: boolean | undefined;
  /** For an hour, repeating the send with this key appends no second value. */
  key?: string | undefined;
}

export interface ReadOptions {
  /** The number of values to skip, or -1 for only the newest. */
  after?: number | undefined;
  /** The time to wait for a value. The default is 0. */
  timeoutMs?: number | undefined;
  signal?: AbortSignal | undefined;
}

/** The result of `Client.read`. */
export interface StepValues<Value> {
  values: Value[];
  /** The option `after` for the next read. */
  after: number;
  /** Whether the job has ended, or is dead or buried. */
  hasEnded: boolean;
}

/** Conditions that a job must all meet. Case is ignored, except in `group`. */
export interface FindOptions {
  /** "failed" selects the buried jobs and the dead jobs, also those in a dead letter tube. */
  state?: "ready" | "delayed" | "reserved" | "buried" | "dead" | "failed" | undefined;
  newestFirst?: boolean | undefined;
  /** A part of the payload. */
  body?: string | undefined;
  /** A part of the last error. */
  error?: string | undefined;
  /** Exact values, which must not be empty. */
  headers?: Readonly<Record<string, string>> | undefined;
  group?: string | undefined;
}

export interface HistoryOptions extends FindOptions {
  /** Searches the tube's history instead, in the order in which the jobs have finished. */
  outcome: Outcome | "any" | undefined;
}

export interface EraseOptions {
  /** The jobs must have all these headers. */
  headers: Readonly<Record<string, string>>;
  /** The time to wait for running jobs, which are cancelled first. The default is a minute. */
  timeoutMs?: number | undefined;
}

type TubePattern = `${string}*${string}`;
type TubeOf<Tubes> = keyof Tubes & string;
/** A job from one of several tubes. Testing `job.tube` narrows the type of `job.json`. */
type JobFrom<Tubes, Tube extends keyof Tubes> = Tube extends unknown
  ? Job<Tubes[Tube], Tubes, Tube>
  : never;

/**
 * A client for one cluster. Create one for the whole process.
 *
 * It connects when it is first used, and moves to another node if its node fails. While it has
 * neither a pending call nor a worker, it does not keep the process alive.
 *
 * `Tubes` maps the name of each tube to the type of its JSON payload.
 */
export class Client<Tubes extends object = Record<string, Untyped>> {
  readonly #driver: Driver;
  readonly #timeout: Timeout;
  readonly #hooks: { logger: Logger; tracing: Tracing | undefined };
  readonly #workers = new Set<Pick<Worker, "stop">>();
  /** The pending calls. Only the waits have a function that ends them when the client closes. */
  readonly #calls = new Map<Promise<unknown>, (() => void) | undefined>();
  /** Whether `close` was called. Until `#closed` is set, handlers can still make calls. */
  #isClosing = false;
  #closed: Promise<void> | undefined;

  /** `url` defaults to `$RAFTD_URL`, or to a node on this machine. Throws if it is unusable. */
  constructor(url?: string, options: ClientOptions = {}) {
    check.checkOptions(options, OPTIONS);
    const { name = `${hostname()}:${process.pid}`, timeoutMs = DEFAULT_TIMEOUT_MS } = options;
    const address = check.text("url", url ?? (process.env.RAFTD_URL || DEFAULT_URL));
    const shortName = check.text("name", name).slice(0, MAX_NAME_LENGTH);
    this.#driver = new Driver(new ClusterUrl(address, options), shortName);
    const restarts = options.timeoutMs === undefined;
    this.#timeout = { ms: check.duration("timeoutMs", timeoutMs, 1), restarts };
    this.#hooks = { logger: options.logger ?? console, tracing: options.tracing };
    check.checkMethods("logger", this.#hooks.logger, ["warn"]);
    if (options.tracing) check.checkMethods("tracing", options.tracing, ["inject", "process"]);
  }

  /** Put a job, and return its ID once a majority of the nodes have stored it. */
  async put<Tube extends TubeOf<Tubes>>(
    tube: Tube,
    options: Payload<Tubes[Tube]> & PutOptions,
  ): Promise<number> {
    const put = toPut(tube, options as Payload & PutOptions);
    const [id] = await this.#put(put, options.signal);
    return id as number;
  }

  /** Put up to 1,000 jobs with a total of up to 1 MiB atomically, and return their IDs. */
  async putMany<Tube extends TubeOf<Tubes>>(
    tube: Tube,
    payloads: Iterable<Payload<Tubes[Tube]>>,
    options: PutManyOptions = {},
  ): Promise<number[]> {
    const put = toPutMany(tube, payloads as Iterable<Payload>, options);
    return put.jobs.length ? await this.#put(put, options.signal) : [];
  }

  /** Put a job that waits for its children. Put them with the option `parent`, then close it. */
  async openParent<Tube extends TubeOf<Tubes>>(
    tube: Tube,
    options: Payload<Tubes[Tube]> & ParentOptions,
  ): Promise<number> {
    const [id] = await this.#put(toParent(tube, options as Payload & ParentOptions));
    return id as number;
  }

  /** Let a parent become ready when its children have ended. Rejects with `NotFound`. */
  async closeParent(id: number): Promise<void> {
    if (await this.#call(protocol.closeParent(check.jobId(id)))) return;
    throw new NotFound(`job ${id} is not an open parent; it may have expired or been cancelled`);
  }

  /**
   * Return the results of a parent's children, in the order of their IDs. Rejects with `ResultGone`
   * if a child has ended without success, or if its result is missing. With `partial`, such
   * children are omitted.
   */
  async childResults(
    id: number,
    options: { partial?: boolean | undefined } = {},
  ): Promise<JobResult[]> {
    check.checkOptions(options, ["partial"]);
    const isPartial = check.choice([true, false], "partial", options.partial ?? false);
    const step = (after: number) => protocol.childResults(check.jobId(id), after, !isPartial);
    return Array.fromAsync(this.#paginate(0, step));
  }

  /** Wait until a job has ended. Rejects with `TimedOut`, or `NotFound` if the job is unknown. */
  async wait(id: number, options: WaitOptions = {}): Promise<JobResult> {
    check.jobId(id);
    check.checkOptions(options, ["timeoutMs", "signal"]);
    const { timeoutMs = Infinity, signal } = options;
    if (timeoutMs !== Infinity) check.duration("timeoutMs", timeoutMs);
    const deadline = performance.now() + timeoutMs;
    do {
      const leftMs = Math.max(0, Math.ceil(deadline - performance.now()));
      const request = protocol.wait(id, Math.min(leftMs, WAIT_SLICE_MS));
      const result = await this.#call(request, signal, { ms: leftMs + this.#timeout.ms });
      if (result === "unknown") throw new NotFound(`job ${id} does not exist, or ended long ago`);
      if (result !== "pending") return result;
    } while (performance.now() < deadline);
    throw new TimedOut(`timed out waiting for job ${id} to end`);
  }

  /**
   * Send a signal to a job, which may wait for it now or later. Without a value, the wait ends as
   * at its timeout. Return false if another value or the timeout came first, or the job has ended.
   */
  async sendSignal(id: number, name: string, options: SignalOptions = {}): Promise<boolean> {
    check.checkOptions(options, ["json", "repeats", "key"]);
    const [body, repeats] = [encode(options.json, "json"), Boolean(options.repeats)];
    const key = options.key === undefined ? "" : check.key("key", options.key);
    const request = protocol.signal(check.jobId(id), check.stepName(name), body, repeats, key);
    if (repeats) noteCall(`the send to the mailbox "${name}"`);
    return await this.#call(request);
  }

  /**
   * Return the values that the steps named `name` have stored, oldest first. Without such a
   * value, wait for one until the timeout or the job's end. Rejects with `NotFound`.
   */
  async read<Value = unknown>(
    id: number,
    name: string,
    options: ReadOptions = {},
  ): Promise<StepValues<Value>> {
    check.checkOptions(options, ["after", "timeoutMs", "signal"]);
    const { timeoutMs = 0, signal } = options;
    if (timeoutMs !== Infinity) check.duration("timeoutMs", timeoutMs);
    const [deadline, values] = [performance.now() + timeoutMs, [] as Value[]];
    for (let after = check.integer("after", options.after ?? 0, -1, 2 ** 31); ;) {
      const request = protocol.stepValues(check.jobId(id), check.stepName(name), after);
      const found = await this.#call(request, signal);
      for (const body of found.values) values.push(decode(body) as Value);
      if (found.values.length && found.after < found.total) {
        after = found.after;
        continue;
      }
      const leftMs = Math.ceil(deadline - performance.now());
      const { hasEnded } = found;
      if (values.length || hasEnded || leftMs <= 0) return { values, after: found.after, hasEnded };
      const sliceMs = Math.min(leftMs, WAIT_SLICE_MS);
      const wait = protocol.waitForStep(id, name, Math.max(0, after), sliceMs);
      await this.#call(wait, signal, { ms: leftMs + this.#timeout.ms });
    }
  }

  /** Yield the values that a job's steps have stored, oldest first. Rejects with `NotFound`. */
  async *checkpoints(id: number): AsyncGenerator<CheckpointInfo> {
    yield* this.#paginate(0, (after) => protocol.checkpoints(check.jobId(id), after, true));
  }

  /** Return the state of a job, or undefined if it does not exist or has ended. */
  async peek(id: number): Promise<JobInfo | undefined> {
    return await this.#call(protocol.lookUp(check.jobId(id), false));
  }

  /** Return the job that has a unique key, or undefined if the key is free. */
  async peekUnique<Tube extends TubeOf<Tubes>>(
    tube: Tube,
    key: string,
  ): Promise<JobInfo<Tubes[Tube]> | undefined> {
    return await this.#call(protocol.lookUp<Tubes[Tube]>(toUniqueKey(tube, key), false));
  }

  /** Return a job like `peek`, and also a job that has ended, if its tube has a `history`. */
  async getJob(id: number): Promise<AnyJobInfo | undefined> {
    return await this.#call(protocol.lookUp(check.jobId(id), true));
  }

  /** Return the job that has a unique key, or else the newest job in the history that had it. */
  async getUnique<Tube extends TubeOf<Tubes>>(
    tube: Tube,
    key: string,
  ): Promise<AnyJobInfo<Tubes[Tube]> | undefined> {
    return await this.#call(protocol.lookUp<Tubes[Tube]>(toUniqueKey(tube, key), true));
  }

  /** Yield the matching jobs of a tube or a pattern, in the order of their IDs. */
  findJobs(tubes: TubePattern, options: HistoryOptions): AsyncGenerator<AnyJobInfo>;
  findJobs(tubes: TubePattern, options?: FindOptions): AsyncGenerator<JobInfo>;
  findJobs<Tube extends TubeOf<Tubes>>(
    tube: Tube,
    options: HistoryOptions,
  ): AsyncGenerator<AnyJobInfo<Tubes[Tube]>>;
  findJobs<Tube extends TubeOf<Tubes>>(
    tube: Tube,
    options?: FindOptions,
  ): AsyncGenerator<JobInfo<Tubes[Tube]>>;
  async *findJobs<Tube extends TubeOf<Tubes>>(
    tube: Tube,
    options: Partial<HistoryOptions> = {},
  ): AsyncGenerator<AnyJobInfo<Tubes[Tube]>> {
    check.checkOptions(options, SEARCH);
    const {
      state,
      outcome,
      newestFirst = false,
      body = "",
      error = "",
      headers = {},
      group = "",
    } = options;
    if (state !== undefined) check.choice(SEARCH_STATES, "state", state);
    if (outcome !== undefined) check.choice(OUTCOMES, "outcome", outcome);
    check.choice([true, false], "newestFirst", newestFirst);
    for (const [name, value] of Object.entries({ body, error, group })) check.text(name, value);
    const [origin, parent, errorKind] = ["", 0, ""];
    const search = [
      ...[check.tubePattern(tube), state ?? "", body, error, check.headers(headers), origin, group],
      ...[parent, errorKind, outcome ?? "", newestFirst],
    ];
    yield* this.#paginate(0, (after) => protocol.find<Tubes[Tube]>(search, after));
  }

  /** Remove a job, or let it stop and clean up. Return false if it does not exist. */
  async cancel(id: number): Promise<boolean> {
    return await this.#call(protocol.cancel(check.jobId(id)));
  }

  /**
   * Remove the jobs with these headers, their descendants, and all that they have left behind.
   * Return their number. If something has to be left, reject with an error that names it.
   */
  async erase(tubes: TubeOf<Tubes> | TubePattern, options: EraseOptions): Promise<number> {
    check.checkOptions(options, ["headers", "timeoutMs"]);
    const [pattern, headers] = [check.tubePattern(tubes), check.headers(options.headers ?? {})];
    const timeoutMs = check.integer("timeoutMs", options.timeoutMs ?? 60_000, 0, 2 ** 53 - 1);
    const parents = new Set<number>();
    let [done, isDenied, deadline] = [0, false, 0];
    for (;;) {
      let running = 0;
      for (let after: number | null = 0; after !== null;) {
        const step: protocol.Erased = await this.#call(protocol.erase(pattern, headers, after));
        [done, running, after] = [done + step.done, running + step.running, step.after];
        isDenied ||= step.isDenied;
        for (const id of step.parents) parents.add(id);
      }
      const incomplete = `the erasure is incomplete (jobs erased: ${done})`;
      const remark = parents.size ? `; ${ANCESTORS}: ${[...parents].join(", ")}` : "";
      if (!running && isDenied) throw new NotAuthorized(`${incomplete}: ${NEEDS_MANAGE}${remark}`);
      if (!running && remark) throw new RaftdError(incomplete + remark);
      if (!running) return done;
      deadline ||= performance.now() + timeoutMs;
      if (performance.now() >= deadline) {
        throw new TimedOut(`${incomplete}: ${running} are cancelled, but still run${remark}`);
      }
      await sleep(ERASURE_PAUSE_MS);
    }
  }

  /** Return the counts of a tube, or undefined if it has no jobs, workers or policy. */
  async stats(tube: TubeOf<Tubes>): Promise<TubeStats | undefined> {
    return await this.#call(protocol.stats(check.tubeName(tube)));
  }

  /**
   * Retry a dead or buried job in the tube in which it failed, with its attempts reset. Return
   * false if there is no such job, that tube is full, or another job now has its unique key.
   */
  async replay(id: number): Promise<boolean> {
    const job = await this.peek(id);
    return job !== undefined && (await this.#call(protocol.replay(job)));
  }

  /** Make up to `count` jobs ready, and return their number. */
  async kick(
    tube: TubeOf<Tubes>,
    count: number,
    state: "buried" | "delayed" = "buried",
  ): Promise<number> {
    check.tubeName(tube);
    check.choice(["buried", "delayed"], "state", state);
    let left = check.integer("count", count, 0, Number.MAX_SAFE_INTEGER);
    for (let kicked = 1; kicked && left; left -= kicked) {
      kicked = await this.#call(protocol.kick(tube, left, state));
    }
    return count - left;
  }

  /** Make a buried or delayed job ready. Return false if there is no such job. */
  async kickJob(id: number): Promise<boolean> {
    return await this.#call(protocol.kickJob(check.jobId(id)));
  }

  /** Delete the jobs in one state, in batches, and return their number. */
  async clear(tube: TubeOf<Tubes>, state: "ready" | "delayed" | "buried"): Promise<number> {
    check.choice(["ready", "delayed", "buried"], "state", state);
    const step = (after: number) => protocol.clear(check.tubeName(tube), state, after);
    let total = 0;
    for await (const count of this.#paginate(0, step)) total += count;
    return total;
  }

  /** Give no further jobs of a tube to any worker. Rejects with `NotFound` if it does not exist. */
  async pause(tube: TubeOf<Tubes>, options: { forMs?: number | undefined } = {}): Promise<void> {
    check.checkOptions(options, ["forMs"]);
    const pauseMs = check.limit("forMs", options.forMs) || protocol.MAX_DURATION_MS;
    await this.#call(protocol.pause(check.tubeName(tube), pauseMs));
  }

  /** End the pause of a tube, if it has one. */
  async resume(tube: TubeOf<Tubes>): Promise<void> {
    await this.#call(protocol.pause(check.tubeName(tube), 0)).catch(ignoreNotFound);
  }

  /** Return the policy of a tube, or undefined if it has none. */
  async policy(tube: TubeOf<Tubes>): Promise<Policy | undefined> {
    const fields = await this.#call(protocol.policy(check.tubeName(tube)));
    return fields && decodePolicy(fields);
  }

  /**
   * Declare the policy of a tube, or remove it with null. A field that the last call has named, and
   * this one omits, is reset. A field that an operator has set stays, with a warning, until a call
   * changes that field.
   */
  async setPolicy(tube: TubeOf<Tubes>, policy: Policy | null): Promise<void> {
    check.tubeName(tube);
    if (policy === null) return void (await this.#call(protocol.setPolicy(tube, null)));
    const { overrides, reset = [] } = await declare((request) => this.#call(request), tube, policy);
    for (const [name, value] of reset) {
      this.#hooks.logger.warn(
        `raftd: setPolicy has reset ${name} of tube ${tube}, which was ${JSON.stringify(value)}`,
      );
    }
    if (!overrides.length) return;
    this.#hooks.logger.warn(
      `raftd: the policy of tube ${tube} keeps its own ${overrides.join(", ")}; ` +
        "to end that override, use `raftd tube set`",
    );
  }

  /** Create or replace a schedule. An unchanged one is kept, so each process can set it. */
  async setSchedule<Tube extends TubeOf<Tubes>>(
    name: string,
    schedule: Schedule<Tubes[Tube], Tube>,
  ): Promise<void> {
    const fields = encodeSchedule(schedule as Schedule);
    await this.#call(protocol.setSchedule(check.text("name", name), fields));
  }

  /** Remove a schedule, if it exists. */
  async removeSchedule(name: string): Promise<void> {
    await this.#call(protocol.setSchedule(check.text("name", name), null)).catch(async (error) => {
      ignoreNotFound(error); // the cluster gives this reply also to a user without the right
      const [found] = await this.#call(protocol.schedules("", name));
      if (found.length) throw new NotAuthorized(`removing ${name} requires the right manage`);
    });
  }

  /** Yield the schedules in the order of their names. */
  async *schedules(): AsyncGenerator<ScheduleInfo> {
    for await (const fields of this.#paginate("", protocol.schedules)) yield decodeSchedule(fields);
  }

  /** Start a worker that calls `handler` for each job. Several tubes take turns. */
  work<Tube extends TubeOf<Tubes>, Result>(
    tubes: Tube | readonly Tube[],
    handler: Handler<JobFrom<Tubes, Tube>, Result>,
    options: WorkOptions = {},
  ): Worker<JobFrom<Tubes, Tube>, Result> {
    if (this.#isClosing) throw closedError();
    const names = [tubes].flat() as string[];
    const worker = new Worker(this.#driver, this.#hooks, names, handler, options);
    this.#workers.add(worker);
    void worker.done.then(() => this.#workers.delete(worker));
    return worker;
  }

  /** Stop the workers, wait for all pending calls except `wait`, and disconnect. */
  async close(options: StopOptions = {}): Promise<void> {
    this.#isClosing = true;
    await Promise.all([...this.#workers].map((worker) => worker.stop(options)));
    this.#closed ??= this.#disconnect();
    await this.#closed;
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async #disconnect(): Promise<void> {
    for (const interrupt of this.#calls.values()) interrupt?.();
    await Promise.allSettled(this.#calls.keys());
    // If this fails, a session expires a few seconds later.
    const end = (session: Session) =>
      new Promise((done) => session.submit(protocol.endSession, done, END_SESSION_TIMEOUT));
    const release = this.#driver.hold();
    await Promise.all(this.#driver.sessions.filter(({ isAttached }) => isAttached).map(end));
    release();
    this.#driver.close();
  }

  #put(put: Put, signal?: AbortSignal): Promise<number[]> {
    const isFollowUp = this.#driver.sessions.some(
      (each) => each !== this.#driver.session && [...each.listeners].some((one) => one.holdsJobs),
    );
    noteCall(`the put into ${put.tube}`);
    const traced = tracePut(put, this.#hooks.tracing);
    const request = protocol.put(isFollowUp ? { ...traced, isFollowUp } : traced);
    return trackPut(this.#call(request, signal));
  }

  async *#paginate<Item, Position>(
    start: Position,
    read: (after: Position) => Request<Page<Item, Position>>,
  ): AsyncGenerator<Item> {
    for (let after: Position | null = start; after !== null;) {
      const [items, next]: Page<Item, Position> = await this.#call(read(after));
      yield* items;
      after = next;
    }
  }

  async #call<T>(request: Request<T>, signal?: AbortSignal, timeout = this.#timeout): Promise<T> {
    if (this.#closed) throw closedError();
    if (signal) check.checkSignal(signal);
    throwIfAborted(signal);
    const { promise: reply, resolve } = Promise.withResolvers<T | RaftdError>();
    const cancel = this.#driver.session.submit(request, resolve, timeout);
    const interrupt = () => {
      cancel();
      resolve(closedError());
    };
    const release = this.#driver.hold();
    this.#calls.set(reply, request.kind === "wait" ? interrupt : undefined);
    signal?.addEventListener("abort", interrupt);

    const result = await reply;
    signal?.removeEventListener("abort", interrupt);
    this.#calls.delete(reply);
    release();
    if (!(result instanceof RaftdError)) return result;
    throwIfAborted(signal);
    Error.captureStackTrace(result); // show the caller instead of the socket's event handler
    throw result;
  }
}

function toUniqueKey(tube: string, key: string): [string, string] {
  return [check.tubeName(tube), check.key("unique", key)];
}

function ignoreNotFound(error: unknown): void {
  if (!(error instanceof NotFound)) throw error;
}

/** Throw the reason of an aborted signal. Older implementations have no reason and no method. */
function throwIfAborted(signal: AbortSignal | undefined): void {
  if (!signal?.aborted) return;
  throw signal.reason ?? new DOMException("the call was aborted", "AbortError");
}

function closedError(): RaftdError {
  return new Unreachable("the client is closed");
}
