/**
 * The messages of the client protocol (docs/reference/protocol.md).
 *
 * A message is an array of fields that usually starts with a tag. Only this file knows their order,
 * except within a policy, a schedule and a search.
 */

import * as errors from "../errors.js";
import { Content } from "./content.js";
import { decode, encode, type Value } from "./msgpack.js";

/** The feature level of this client, and the lowest that it accepts from a node. */
export const LEVEL = 13;
export const MIN_LEVEL = 12;
/** From this level on, results are kept by default, and the cause of a missing one is recorded. */
const RESULTS_LEVEL = 13;
/** From this level on, a worker can have time to stop a handler after its time limit. */
const STOP_LEVEL = 13;
/** From this level on, there are mailboxes, lasting keys and reads of steps. */
const WORKFLOWS_LEVEL = 13;
/** From this level on, there are patterns of tubes, and erasures. */
const ERASURE_LEVEL = 13;
/** From this level on, a subscription can have more than 100 tubes. */
const MANY_TUBES_LEVEL = 13;
/** From this level on, a declaration is stored beside a policy. */
const DECLARATIONS_LEVEL = 13;
/** From this level on, a delete can have a result for each job. */
const RESULT_LIST_LEVEL = 13;
export const MAX_CREDIT = 1000;
export const MAX_JOBS_PER_PUT = 1000;
export const MAX_JOBS_PER_OPERATION = 400;
export const MAX_DURATION_MS = 0xffff_ffff * 1000;
export const EMPTY = Buffer.alloc(0);

const MAX_KICKED_JOBS = 4096;
const MAX_READ_SIGNALS_BYTES = 512 << 10;
/** With results of this size, the longest delete stays below its limit of 1 MiB. */
const MAX_LISTED_RESULT_BYTES = 2048;
const MAGIC = Buffer.from("raftd-client\x01");

// biome-ignore lint/suspicious/noExplicitAny: the position of a field determines its type
export type Fields = any[];

/** A request, and the parser for its reply if that is not a rejection. */
export interface Request<T = unknown> {
  /** An operation changes the queue. A wait is a read that the node holds for a while. */
  readonly kind: "operation" | "read" | "wait";
  /** Return the fields for a node of this level. A job's delay can depend on the current time. */
  fields(level?: number): readonly Value[];
  /** The feature level that the node must support. An older node ignores unknown fields. */
  readonly level?: number;
  /** The arguments, if the operation is a put. */
  readonly put?: Put;
  /** Whether the request overtakes those that have not been sent. */
  readonly isUrgent?: boolean;
  parse(reply: Fields, id: number): T;
  /** Return the error for a reply whose meaning depends on the request. */
  toError?(reply: Fields): errors.RaftdError | undefined;
}

/** Encode a request. An operation also confirms the replies to all IDs below `answered`. */
export function encodeRequest(request: Request, id: number, answered = 0, level = LEVEL): Buffer {
  const [fields, runAtMs] = [request.fields(level), request.put?.runAtMs ?? null];
  if (request.kind === "operation") return encode([20, id, answered, [], fields, runAtMs]);
  const [tag = null, ...rest] = fields;
  return encode([tag, id, ...rest]);
}

/** Decode a reply. Throws if it is malformed. */
export function decodeReply(body: Buffer): { id: number; reply: Fields } {
  const [id, _index, reply] = decode(body) as Fields;
  if (!Array.isArray(reply)) throw new RangeError("malformed reply");
  return { id, reply };
}

/** The rejection of a request that exceeds a limit of the session. */
export class TooMany extends errors.Refused {
  static override name = "TooMany";
}

/** Return the error for a reply that is a rejection. */
export function toError([tag, ...fields]: Fields): errors.RaftdError | undefined {
  switch (tag) {
    case 10:
      return new errors.NotFound("the tube does not exist; it needs a job, a worker or a policy");
    case 15:
      return new errors.TooLarge("a job is too large for max_job_size, its tube or the memory");
    case 16:
      return new errors.TubeFull("the cluster is low on memory or disk space");
    case 19:
      return new errors.KeyReused("the idempotency key was already used for different jobs");
    case 22:
      return new errors.Unreachable("another connection has taken over the session");
    case 27:
      return new TooMany("the client has too many workers, tubes or pending requests");
    case 31:
      return new errors.TubeFull("the tube is full (policy limit reached); no job was put");
    case 33:
      if (fields[0] === "conflict") return undefined; // an ordinary result of `setPolicy`
      return new errors.Refused(
        fields[0] === "circle"
          ? "the chain of dead letter tubes would contain a cycle, or be too long"
          : "the cluster has reached its limit on policies",
      );
    case 36:
      return new errors.Refused(
        fields[0] === "conflict"
          ? "the schedule exists for another tube: choose another name, or remove that schedule"
          : "the cluster has reached its limit on schedules",
      );
    case 38:
      return new errors.NotAuthorized("not authorized; see `raftd user whoami`");
    case 39:
      return new errors.OverQuota("user quota exceeded; nothing was changed");
    case 41:
      return new (FAILURES[fields[0]] ?? errors.Refused)(fields[1]);
    case 76:
      return new (fields[0] === "disk" ? errors.DiskFull : errors.MemoryFull)(fields[2]);
    case 100:
      return new errors.Refused(
        `until: "forgotten" keeps the key for retainMs after the job's end, but the policy of ` +
          `tube ${fields[0]} has no retainMs above 0`,
      );
    default:
      return undefined;
  }
}

const FAILURES: Record<number, typeof errors.RaftdError> = {
  1: errors.OutcomeUnknown,
  4: errors.Draining,
  23: errors.NotAuthorized,
};

// -- the connection -------------------------------------------------------------------------------

export interface Address {
  readonly host: string;
  readonly port: number;
  /** The ID of the node, if the cluster has announced the address. */
  readonly node?: number;
}

/** A token, or a user and a password. If all are empty, the certificate identifies the user. */
export interface Credentials {
  readonly token: string;
  readonly user: string;
  readonly password: string;
}

export interface NodeHello {
  readonly node: number;
  readonly maxRequestBytes: number;
  readonly session: number;
  /** The number of connections that the session has had, including this one. */
  readonly epoch: number;
  /** The ID of the last operation that the session has applied. */
  readonly lastId: number;
  /** The newest feature level that the node supports, and the level that its cluster uses. */
  readonly level: number;
  readonly clusterLevel: number;
}

export function encodeHello(session: Uint8Array, name: string, login: Credentials): Buffer {
  // A blocked event loop sends no pings. Without a silence limit, it keeps its jobs for their time
  // to run, and a crash is still noticed when the socket closes.
  const silenceMs = MAX_DURATION_MS;
  const fields = ["", session, name, login.token, login.user, login.password, LEVEL, silenceMs];
  return Buffer.concat([MAGIC, encode(fields)]);
}

/** Decode the first frame from a node. Throws the node's refusal, or if it is malformed. */
export function decodeHello(body: Buffer): NodeHello {
  if (!body.subarray(0, MAGIC.length).equals(MAGIC)) {
    throw toError(decodeReply(body).reply) ?? new RangeError("malformed hello");
  }
  const fields = decode(body.subarray(MAGIC.length)) as Fields;
  const [, node, maxJobBytes, session, epoch, lastId, , , level = 0, , clusterLevel = 0] = fields;
  const maxRequestBytes = 2 * Math.max(maxJobBytes, 1 << 20);
  return { node, maxRequestBytes, session, epoch, lastId, level, clusterLevel };
}

function read<T>(fields: Value[], parse: Request<T>["parse"]): Request<T> {
  return { kind: "read", fields: () => fields, parse };
}

function operation<T>(fields: Value[], parse: Request<T>["parse"]): Request<T> {
  return { kind: "operation", fields: () => fields, parse };
}

function ignore(): void {}

export const ping = read([21], ignore);
/** Ask whether the node knows a leader. Unlike a ping, this waits behind the earlier requests. */
export const hasLeader = read([9], ([tag, , leader]) => tag !== 43 || leader !== 0);
export const endSession = operation([16], ignore);

export const members = read([9], ([, , , , [clusterId, , , , nodes]]) => ({
  clusterId: clusterId as Buffer,
  addresses: [...nodes].map(([node, [host, _peerPort, port]]): Address => ({ host, port, node })),
}));

// -- putting jobs ---------------------------------------------------------------------------------

/** The delay is a number of milliseconds, or the time at which it ends. */
export type NewJob = readonly [priority: number, delay: number | Date, ttrMs: number, body: Buffer];
export type Unique = readonly [
  key: string,
  untilReserved: boolean,
  forMs: number,
  replaces: boolean,
  maxDelayMs: number,
  ...isLasting: true[],
];

export interface Put {
  readonly tube: string;
  readonly jobs: readonly NewJob[];
  readonly idempotencyKey: string;
  readonly unique: Unique | null;
  readonly takesDefaultPriority: boolean;
  readonly takesDefaultTtr: boolean;
  readonly ttlMs: number;
  readonly copyTo: readonly string[];
  readonly onlyExisting: boolean;
  readonly headers: readonly (readonly [string, string])[];
  readonly timeLimitMs: number;
  readonly group: string;
  /** The ID of the job's parent, or 0. */
  readonly parent: number;
  /** The time within which a new parent must be closed, or 0 if the job is not a parent. */
  readonly openMs: number;
  /** The time at which the delay ends. It stays the same if the put is repeated. */
  readonly runAtMs: number | null;
  /** Whether a running job may need the put. A node knows only the jobs of the same session. */
  readonly isFollowUp?: true;
}

/** The fields of a put after `is_follow_up`: their defaults, and then `is_key_chosen`. */
const CHOSEN_KEY = [null, false, false, false, null, 0, [], true];

/** Put jobs atomically. The result is their IDs. */
export function put(put: Put): Request<number[]> {
  const fields = () => [
    ...[1, put.tube, put.jobs.map(withDelayMs), put.idempotencyKey, EMPTY, put.unique],
    ...[put.takesDefaultPriority, put.takesDefaultTtr, put.ttlMs, put.copyTo, put.onlyExisting],
    ...[put.headers, put.timeLimitMs, put.group, put.parent, put.openMs],
    ...(put.idempotencyKey || put.isFollowUp ? [put.isFollowUp ?? null] : []),
    ...(put.idempotencyKey ? CHOSEN_KEY : []),
  ];
  const parse = ([, first, length]: Fields) => Array.from({ length }, (_, index) => first + index);
  const toError = (reply: Fields) => toParentError(reply, [put]);
  return { kind: "operation", fields, put, parse, toError, level: findLevel([put]) };
}

function findLevel(puts: readonly Put[]): number {
  return puts.some(({ unique }) => unique?.[5]) ? WORKFLOWS_LEVEL : MIN_LEVEL;
}

function toParentError([tag]: Fields, puts: readonly Put[]): errors.RaftdError | undefined {
  const child = tag === 10 && puts.find(({ parent }) => parent);
  return child ? new errors.NotFound(`job ${child.parent} is not a waiting parent`) : undefined;
}

/** Let a parent become ready when its children have ended. The result is whether it exists. */
export function closeParent(id: number): Request<boolean> {
  return operation([27, [id]], ([, missed]) => missed.length === 0);
}

function withDelayMs([priority, delay, ttrMs, body]: NewJob): Value {
  const delayMs = typeof delay === "number" ? delay : Math.max(0, +delay - Date.now());
  return [priority, delayMs, ttrMs, body];
}

/** Cancel a job. The result is whether it exists. */
export function cancel(id: number): Request<boolean> {
  return operation([24, [id]], ([, missed]) => missed.length === 0);
}

// -- receiving jobs -------------------------------------------------------------------------------

/** A job that the cluster has reserved for this client. */
export interface Delivery {
  readonly id: number;
  /** The number of this reservation, which is unique among all jobs. */
  readonly token: number;
  readonly tube: string;
  readonly body: Buffer;
  readonly priority: number;
  readonly ttrMs: number;
  readonly failures: number;
  readonly headers: readonly (readonly [string, string])[];
  readonly timeLimitMs: number;
  readonly isCancelled: boolean;
  readonly group: string;
  readonly parent: number;
  readonly children: Children | undefined;
  readonly ttlLeftMs: number;
  readonly createdMs: number;
  readonly isLastAttempt: boolean;
  /** The number of checkpoints, or undefined if the job must not begin its steps. */
  readonly checkpoints: number | undefined;
  /** Whether the job was cancelled after its steps had begun, and runs only to clean up. */
  readonly needsCleanup: boolean;
  /** Whether the job must be postponed instead of starting a step or a child. */
  readonly mustPause: boolean;
}

/** The number of a parent's children: in total, not yet ended, and by outcome. */
export type Children = Record<"total" | "pending" | Outcome, number>;
export type Outcome = "done" | "dead" | "cancelled" | "expired" | "removed";

function toChildren(fields: Fields | null): Children | undefined {
  if (!fields) return undefined;
  const [_isOpen, total, pending, _buried, done, dead, cancelled, expired, removed] = fields;
  return { total, pending, done, dead, cancelled, expired, removed };
}

function toDelivery(fields: Fields): Delivery {
  const [id, token, tube, body, priority, ttrMs, failures, _reserves, ...more] = fields;
  const [headers, timeLimitMs, isCancelled, group, parent, children, ttlLeftMs] = more;
  // V8 takes microseconds to add properties after a spread.
  return {
    id,
    token,
    tube,
    body,
    priority,
    ttrMs,
    failures,
    headers,
    timeLimitMs,
    group,
    parent,
    isCancelled,
    children: toChildren(children),
    ttlLeftMs: ttlLeftMs ?? Infinity,
    createdMs: fields[15],
    isLastAttempt: fields[16],
    checkpoints: fields[17] ?? undefined,
    needsCleanup: fields[19] ?? false,
    mustPause: fields[20] ?? false,
  };
}

/** A message that answers no pending request. */
export type Push =
  | { type: "job"; subscription: number; number: number; delivery: Delivery }
  | { type: "end"; subscription: number; error: errors.RaftdError }
  | { type: "stop"; token: number; reason: "cancelled" | "timeLimit" }
  | { type: "signal"; token: number; count: number };

export function toPush(subscription: number, reply: Fields): Push | undefined {
  if (reply[0] === 25) {
    return { type: "job", subscription, number: reply[1], delivery: toDelivery(reply[2]) };
  }
  if (reply[0] === 60) {
    const reason = reply[3] === "cancelled" ? "cancelled" : "timeLimit";
    return { type: "stop", token: reply[2], reason };
  }
  if (reply[0] === 96) return { type: "signal", token: reply[2], count: reply[3] };
  const error = toError(reply);
  return error && { type: "end", subscription, error };
}

/** Ask for jobs, which use one credit each. The result is the ID of the subscription. */
export function subscribe(tubes: readonly string[], credit: number, concurrency: number) {
  const [reportsStart, takesTurns] = [true, tubes.length > 1];
  const fields = [3, tubes, credit, concurrency, reportsStart, takesTurns];
  const level = tubes.length > 100 ? MANY_TUBES_LEVEL : MIN_LEVEL;
  return { ...operation(fields, (_, id) => id), level };
}

/** Confirm the deliveries up to number `received`, and add credit. */
export function flow(subscription: number, received: number, credit: number) {
  return operation([4, subscription, received, credit], ignore);
}

/** End a subscription. The result is the unconfirmed deliveries, which stay reserved. */
export function unsubscribe(subscription: number): Request<Delivery[]> {
  return operation([5, subscription], ([, jobs]) => jobs.map(toDelivery));
}

// -- changing reserved jobs -----------------------------------------------------------------------

/** An operation on reserved jobs. The result is the IDs of the jobs that are no longer reserved. */
export type Change = Request<number[]>;

/** The error and the stack that are stored with a job. */
export interface Failure {
  readonly message: string;
  readonly stack: string;
}

/** The result of a done job, or the reason why the value of its handler is not sent. */
export type Result = Buffer | "too-large" | "unconvertible";

function change(tag: number, jobs: readonly Delivery[], ...fields: Value[]): Change {
  return operation([tag, jobs.map((job) => [job.id, job.token]), ...fields], ([, ids]) => ids);
}

export const touch = (jobs: readonly Delivery[]) => ({ ...change(10, jobs), isUrgent: true });
/** Give jobs back. Without its last field, a release would end a clean-up. */
export const release = (jobs: readonly Delivery[]) =>
  jobs.some((job) => job.needsCleanup)
    ? change(7, jobs, 0, null, false, null, true)
    : change(7, jobs);
export const snooze = (job: Delivery, delayMs: number) => change(7, [job], delayMs, null, true);

/** For each name of a signal, the number of its values that a job has read. */
export type ReadSignals = ReadonlyMap<string, number>;

/** Omit counts that do not fit into a delete. Throws if a successor could then lose signals. */
function fitReadSignals(read?: ReadSignals, puts: readonly Put[] = []): ReadSignals | null {
  if (!read) return null;
  const bytes = [...read.keys()].reduce((sum, name) => sum + Buffer.byteLength(name) + 8, 0);
  if (bytes <= MAX_READ_SIGNALS_BYTES) return read;
  if (!puts.some(({ unique }) => unique)) return null;
  throw new errors.TooLarge(
    `the job has read ${read.size.toLocaleString("en")} differently named signals, which are too ` +
      "many to continue in a successor; use one mailbox for a series of values",
  );
}

export function remove(
  jobs: readonly Delivery[],
  result: Result = EMPTY,
  read?: ReadSignals,
): Change {
  const [body, unsent] = typeof result === "string" ? [EMPTY, result] : [result, ""];
  const counts = fitReadSignals(read);
  return unsent || counts ? change(6, jobs, body, null, unsent, counts) : change(6, jobs, body);
}

/** Return whether `removeWithResults` can send a result to a cluster of this level. */
export function canList(result: Result, clusterLevel: number): result is Buffer {
  if (clusterLevel < RESULT_LIST_LEVEL || typeof result === "string") return false;
  return result.length > 0 && result.length <= MAX_LISTED_RESULT_BYTES;
}

export function removeWithResults(jobs: readonly Delivery[], results: readonly Buffer[]): Change {
  return { ...change(6, jobs, EMPTY, null, "", null, results), level: RESULT_LIST_LEVEL };
}

/** With `stopMs`, a job stays reserved for that time after its limit, or until it is failed. */
export function startTimeLimit(jobs: readonly Delivery[], stopMs: number, level: number): Change {
  return level < STOP_LEVEL ? change(25, jobs) : { ...change(25, jobs, stopMs), level: STOP_LEVEL };
}

export function reportProgress(job: Delivery, fraction: number, text: string): Change {
  return change(26, [job], fraction, text);
}

/** Record a failed attempt. Without `delayMs`, the tube's backoff or the default one applies. */
export function fail(job: Delivery, { message, stack }: Failure, delayMs?: number): Change {
  const [unlessBackoff, defaultBackoff] = [!delayMs, delayMs === undefined];
  return change(8, [job], delayMs ?? 0, message, unlessBackoff, defaultBackoff, stack);
}

export function bury(job: Delivery, { message, stack }: Failure): Change {
  return change(9, [job], null, message, stack);
}

export function deadLetter(job: Delivery, { message, stack }: Failure): Change {
  return change(23, [job], message, stack);
}

/** Delete a job and put its successors, or do neither. */
export function removeAndPut(
  job: Delivery,
  puts: readonly Put[],
  result: Result | undefined,
  read: ReadSignals,
): Change {
  const counts = fitReadSignals(read, puts);
  const last = typeof result === "string" ? [EMPTY, result, counts] : [result ?? EMPTY, "", counts];
  const fields = () => [28, [job.id, job.token], puts.map((one) => put(one).fields()), ...last];
  const parse = ([tag, ids]: Fields) => (tag === 26 ? ids : []);
  const toError = (reply: Fields) =>
    reply[0] === 19
      ? new errors.KeyReused("another job holds the unique key of a successor")
      : toParentError(reply, puts);
  return { kind: "operation", fields, parse, toError, level: findLevel(puts) };
}

// -- steps ----------------------------------------------------------------------------------------

/** The reply to a checkpoint. `isStored` is false if another value came first. */
export interface Checkpointed {
  readonly isStored: boolean;
  readonly child: number;
  readonly isLastAttempt: boolean;
  /** The number of the job's checkpoints if this one is new, or else 0. */
  readonly count: number;
  readonly mustPause: boolean;
}

/** Store a value, or put a child and store its ID. */
export function checkpoint(
  job: Delivery,
  name: string,
  value: Buffer | Put,
  options: { resetsAttempts: boolean; runMs: number; isKept: boolean },
): Request<Checkpointed> {
  const last = [options.resetsAttempts, Math.round(options.runMs), false, options.isKept];
  const content = () => (Buffer.isBuffer(value) ? [value, null] : [EMPTY, put(value).fields()]);
  return {
    kind: "operation",
    fields: () => [32, [job.id, job.token], name, ...content(), ...last],
    level: options.isKept ? WORKFLOWS_LEVEL : MIN_LEVEL,
    parse: ([, isStored, child, isLastAttempt, count = 0, mustPause = false]) => ({
      isStored,
      child,
      isLastAttempt,
      count,
      mustPause,
    }),
    toError: ([tag]) =>
      tag === 10 ? new errors.LostReservation("the reservation has ended") : undefined,
  };
}

/** The events that end the delay of a suspended job, besides any signal. */
export interface Wakeup {
  /** The checkpoint for which the job waits, and those of its other branches. */
  readonly name: string;
  readonly others: readonly string[];
  /** There is no delay if the job has more checkpoints than this. */
  readonly seen: number;
  /** Whether the end of the last child wakes the job, and the children that each wake it. */
  readonly children: boolean;
  readonly childIds: readonly number[];
}

/** Suspend a job. `failure` is recorded, but does not count as a failed attempt. */
export function suspend(job: Delivery, delayMs: number, wakeup: Wakeup, failure?: Failure): Change {
  const { name, seen, children, others, childIds } = wakeup;
  const clampedMs = Math.ceil(Math.min(Math.max(0, delayMs), MAX_DURATION_MS));
  const fields = (level = LEVEL) => {
    // A node rejects a wake-up with a field that it does not know.
    const until = [name, seen, children, ...(level < WORKFLOWS_LEVEL ? [] : [others, childIds])];
    const request = failure
      ? change(8, [job], clampedMs, failure.message, false, false, failure.stack, false, until)
      : change(7, [job], clampedMs, null, true, until);
    return request.fields();
  };
  return { ...change(7, [job]), fields, level: childIds.length ? WORKFLOWS_LEVEL : MIN_LEVEL };
}

/** Let a job run again later, without a failed attempt. */
export function postpone(job: Delivery, reason: string): Change {
  return change(8, [job], 0, reason, false, false, "", true);
}

/** Send a signal. The result is whether the job has this value. */
export function signal(
  id: number,
  name: string,
  body: Buffer,
  repeats: boolean,
  key: string,
): Request<boolean> {
  const problem = `job ${id} does not exist, or ended long ago`;
  return {
    ...operation([33, id, name, body, repeats, key], ([, isStored]) => isStored),
    level: repeats || key ? WORKFLOWS_LEVEL : MIN_LEVEL,
    toError: ([tag]) => (tag === 10 ? new errors.NotFound(problem) : undefined),
  };
}

/** A value that a job has stored. The body is empty once the job has ended. */
export interface CheckpointInfo extends Content {
  /** The kind of the checkpoint and the application's name, such as `step:charge`. */
  name: string;
  ageMs: number;
  /** The running time of a step. */
  durationMs: number;
  sizeBytes: number;
}

/** Return some of the checkpoints that follow the first `after`. */
export function checkpoints(
  id: number,
  after: number,
  includesHistory: boolean,
): Request<Page<CheckpointInfo, number>> {
  const toInfo = ([name, ageMs, durationMs, sizeBytes, body]: Fields) =>
    Object.assign(new Content(body), { name, ageMs, durationMs, sizeBytes });
  const problem = `job ${id} does not exist, or the user may not read its tube`;
  return {
    ...read([48, id, after, null, includesHistory], ([, page, total]) => [
      page.map(toInfo),
      after + page.length < total ? after + page.length : null,
    ]),
    toError: ([tag, page]) => (tag === 91 && !page ? new errors.NotFound(problem) : undefined),
  };
}

/** Ask whether a job may stay reserved during a short wait, and for its number of checkpoints. */
export function askToStay({ id, token }: Delivery): Request<{ mayStay: boolean; count: number }> {
  const beyondAll = 2 ** 20;
  const parse = ([, , count, mayStay = false]: Fields) => ({ mayStay, count });
  return read([48, id, beyondAll, null, false, token], parse);
}

/** Some values of a step. `after` continues behind them. */
interface StepValues {
  readonly values: Buffer[];
  readonly after: number;
  readonly total: number;
  readonly hasEnded: boolean;
}

/** Return the values of a step that follow the first `after`, or with -1 the newest. */
export function stepValues(id: number, name: string, after: number): Request<StepValues> {
  const problem = `job ${id} does not exist, or ended long ago`;
  const parse = ([, values, after, total, hasEnded]: Fields) => ({
    values,
    after,
    total,
    hasEnded,
  });
  return {
    ...read([101, id, name, after], parse),
    level: WORKFLOWS_LEVEL,
    toError: ([tag, values]) => (tag === 102 && !values ? new errors.NotFound(problem) : undefined),
  };
}

/** Wait until a job has more than `after` values of a step, or has ended. */
export function waitForStep(
  id: number,
  name: string,
  after: number,
  timeoutMs: number,
): Request<void> {
  const fields = () => [36, id, timeoutMs, null, after, name];
  return { kind: "wait", fields, parse: ignore, level: WORKFLOWS_LEVEL };
}

// -- reading --------------------------------------------------------------------------------------

/** A job in a tube. */
export interface JobInfo<Data = unknown> extends AnyJobInfo<Data> {
  state: "ready" | "delayed" | "reserved" | "buried";
}

/** A job in a tube or, with the state "finished", in the tube's history. */
export interface AnyJobInfo<Data = unknown> extends Content<Data> {
  id: number;
  tube: string;
  state: "ready" | "delayed" | "reserved" | "buried" | "finished";
  /** The outcome of a finished or dead job. */
  outcome: Outcome | undefined;
  priority: number;
  ageMs: number;
  /** The rest of the delay, or of the time to run. */
  leftMs: number;
  /** The number of failed attempts. `error` and `stack` belong to the last one. */
  failures: number;
  error: string;
  stack: string;
  headers: Record<string, string>;
  /** The unique key that the job holds, or "". */
  unique: string;
  group: string;
  /** The name of the client that has reserved the job, or "". */
  worker: string;
  progress: { fraction: number; text: string } | undefined;
  /** The tube in which a dead job has died, or "". */
  origin: string;
  /** The number of its failed attempts there. In a dead letter tube, `failures` starts at 0. */
  failuresAtDeath: number;
  /** Whether the job was cancelled, and has not stopped or cleaned up yet. */
  isCancelled: boolean;
  parent: number | undefined;
  children: Children | undefined;
  /** The times of the put, of the running or successful attempt, and of the end, if known. */
  createdAt: Date;
  startedAt: Date | undefined;
  finishedAt: Date | undefined;
  /** Whether the history has only the start of the body. */
  isBodyCut: boolean;
  /** The result of a done job, if it is found. A search omits it, and `wait` explains a loss. */
  result: Content | undefined;
  /** The number of values that the job's steps have stored. */
  checkpoints: number;
  /** The checkpoint for which a suspended job waits, such as "signal:approval", or "". */
  awaits: string;
  /** The checkpoints for which its other branches wait. */
  otherAwaits: string[];
}

export function toDate(ms: number | undefined): Date | undefined {
  return ms ? new Date(ms) : undefined;
}

function toJobInfo<Data>(job: Fields): JobInfo<Data> {
  const { 0: id, 1: tube, 2: state, 3: priority, 4: ageMs, 7: leftMs, 14: failures } = job;
  const { 15: error, 16: body, 23: headers, 25: worker, 28: fraction, 29: text, 30: stack } = job;
  const [outcome, createdMs, startedMs, finishedMs, isBodyCut = false, result] = job.slice(38);
  return Object.assign(new Content<Data>(body), {
    ...{ id, tube, state, priority, ageMs, leftMs, failures, error, stack, worker },
    ...{ unique: job[32], group: job[33], headers: Object.fromEntries(headers) },
    progress: fraction === null ? undefined : { fraction, text },
    ...{ origin: job[18], failuresAtDeath: job[19], isCancelled: job[27] },
    ...{ parent: job[34] || undefined, children: toChildren(job[35]) },
    ...{ createdAt: new Date(createdMs), startedAt: toDate(startedMs) },
    ...{ finishedAt: toDate(finishedMs), outcome: outcome || undefined, isBodyCut },
    result: result?.length ? new Content(result) : undefined,
    ...{ checkpoints: job[44] ?? 0, awaits: job[45] ?? "", otherAwaits: job[48] ?? [] },
  });
}

/** Look up a job by its ID, or by its tube and unique key. */
export function lookUp<Data>(
  job: number | [tube: string, key: string],
  includesHistory: boolean,
): Request<JobInfo<Data> | undefined> {
  const fields = typeof job === "number" ? [22, job] : [38, ...job];
  return read([...fields, includesHistory], ([, found]) => (found ? toJobInfo(found) : undefined));
}

/** Some items, and the position after which the next page starts, if there is one. */
export type Page<Item, Position> = [items: Item[], after: Position | null];

export function find<Data>(search: Fields, after: number): Request<Page<JobInfo<Data>, number>> {
  const request = read<Page<JobInfo<Data>, number>>([37, search, after], ([, jobs, id, isLast]) => [
    jobs.map(toJobInfo),
    isLast ? null : id,
  ]);
  return search[0].includes("*") ? { ...request, level: ERASURE_LEVEL } : request;
}

/** One step of an erasure. `running` jobs were only cancelled. */
export interface Erased {
  readonly done: number;
  readonly running: number;
  readonly isDenied: boolean;
  /** The ancestors that stay, or whose records do. */
  readonly parents: readonly number[];
  readonly after: number | null;
}

export function erase(tubes: string, headers: Value, after: number): Request<Erased> {
  const parse = ([, done, running, isDenied, cursor, isLast, parents]: Fields): Erased => {
    return { done, running, isDenied, parents, after: isLast ? null : cursor };
  };
  return { ...operation([34, tubes, headers, [], after], parse), level: ERASURE_LEVEL };
}

/** The end of a job. The body is its result, and is empty unless the job has returned a value. */
export interface JobResult extends Content {
  id: number;
  tube: string;
  outcome: Outcome;
  /** The number of failed attempts, or 0 if the cluster has kept neither the job nor a result. */
  failures: number;
  /** The last error of a dead job, or the reason why a result is gone. */
  error: string;
  /** Whether the job is done, but its result is missing. Reading it then throws `ResultGone`. */
  resultGone: boolean;
}

/** The cause of a missing result if the job has ended below `RESULTS_LEVEL`. */
const NOT_STORED =
  "no result was stored: either the handler returned nothing, or the tube has no retainMs; " +
  "upgrade all nodes to 0.9.0, which keeps results by default";

function toJobResult(end: Omit<JobResult, keyof Content>, body: Buffer): JobResult {
  const { id, outcome, error } = end;
  const cause = outcome === "done" ? "its handler returned nothing" : `its outcome is "${outcome}"`;
  const result = Object.assign(new Content(body, `job ${id} has no result: ${cause}`), end);
  if (!end.resultGone) return result;
  // The getter is not enumerable, so that the outcome can still be logged or copied.
  return Object.defineProperty(result, "body", {
    enumerable: false,
    get() {
      throw new errors.ResultGone(`job ${id} is done, but ${error}`);
    },
  });
}

export function wait(id: number, timeoutMs: number): Request<JobResult | "pending" | "unknown"> {
  const parse = ([, outcome, tube, failures, result, cause]: Fields) => {
    if (outcome === "pending" || outcome === "unknown") return outcome;
    const resultGone = outcome === "done" && !result;
    const error = resultGone ? cause || NOT_STORED : cause;
    return toJobResult({ id, tube, outcome, failures, error, resultGone }, result ?? EMPTY);
  };
  return { kind: "wait", fields: () => [36, id, timeoutMs], parse };
}

/** Return some results of a parent's children. With `requiresAll`, a gap is an error. */
export function childResults(
  parent: number,
  after: number,
  requiresAll: boolean,
): Request<Page<JobResult, number>> {
  const toResult = ([id, tube, failures, _ageMs, body]: Fields) =>
    toJobResult({ id, tube, outcome: "done", failures, error: "", resultGone: false }, body);
  const fields = [40, parent, after, requiresAll];
  return {
    ...read(fields, ([, all, id, isLast]) => [all.map(toResult), isLast ? null : id]),
    level: requiresAll ? RESULTS_LEVEL : MIN_LEVEL,
    toError([tag, results, , , error]) {
      if (tag !== 63 || results) return undefined;
      if (error) return new errors.ResultGone(error);
      return new errors.NotFound(`job ${parent} is not a parent, or does not exist`);
    },
  };
}

/** The number of jobs in each state. A `blocked` job waits for its group. */
export interface TubeStats {
  ready: number;
  reserved: number;
  delayed: number;
  buried: number;
  blocked: number;
  /** The number of workers that are waiting for a job. */
  waiting: number;
  isPaused: boolean;
}

export function stats(tube: string): Request<TubeStats | undefined> {
  return read([25, tube], ([, [found]]) => {
    if (!found) return undefined;
    const { 1: ready, 2: reserved, 3: delayed, 4: buried, 6: waiting, 14: blocked } = found;
    return { ready, reserved, delayed, buried, blocked, waiting, isPaused: found[10] > 0 };
  });
}

// -- managing tubes and schedules -----------------------------------------------------------------

/** Return the fields of a tube's policy, if it has one. */
export function policy(tube: string): Request<Fields | undefined> {
  return read([27, tube], ([, [found]]) => found?.[2]);
}

/** The policy that a program has declared last. `options` lists the fields that it has named. */
export interface Declaration {
  readonly fields: Fields;
  readonly options: string[];
  readonly digest: string;
  readonly previousDigest: string;
}

/** The policy of a tube. The version is 0 if it has none. */
export interface StoredPolicy {
  readonly version: number;
  readonly fields: Fields | undefined;
  readonly declaration: Declaration | undefined;
}

export function storedPolicy(tube: string): Request<StoredPolicy> {
  return read([27, tube], ([, [found], , declarations]) => {
    const declared = declarations?.[0]?.[1];
    const [fields, options, digest, previousDigest] = declared ?? [];
    const declaration = declared && { fields, options, digest, previousDigest };
    return { version: found?.[1] ?? 0, fields: found?.[2], declaration };
  });
}

/** Return whether a policy limits reservations, or allows only one attempt. */
export function isLimited(policy: Fields): boolean {
  const { 0: maxAttempts, 10: rate, 12: concurrency, 18: groupConcurrency, 19: isOrdered } = policy;
  return maxAttempts === 1 || Boolean(rate || concurrency || groupConcurrency || isOrdered);
}

/** Replace or remove a policy. The result is false if its version is not `version`. */
export function setPolicy(
  tube: string,
  to: Fields | null,
  version: number | null = null,
  declaration?: Declaration,
): Request<boolean> {
  const { 25: discardsResults } = to ?? [];
  const { fields, options, digest, previousDigest } = declaration ?? {};
  const declared = declaration ? ([fields, options, digest, previousDigest] as Fields) : null;
  // A node rejects a change with a field that it does not know, even if that is false.
  const toChange = (level: number) =>
    level < DECLARATIONS_LEVEL
      ? [tube, to?.slice(0, 25) ?? null, version]
      : [tube, to, version, declared];
  return {
    ...operation([], ([tag]) => tag !== 33),
    fields: (level = LEVEL) => [17, [toChange(level)]],
    level: discardsResults ? RESULTS_LEVEL : MIN_LEVEL,
  };
}

export const setSchedule = (name: string, to: Fields | null) => operation([19, name, to], ignore);
export const pause = (tube: string, pauseMs: number) => operation([13, tube, pauseMs], ignore);

/** List the schedules, or only the one with this `name`. */
export function schedules(after: string, name = ""): Request<Page<Fields, string>> {
  return read([30, name, after], ([, items, hasMore]) => [items, hasMore ? items.at(-1)[0] : null]);
}

/** Delete some jobs. The only item of the result is their number. */
export function clear(tube: string, state: string, after: number): Request<Page<number, number>> {
  const fields = [22, tube, state, 0, after];
  return operation(fields, ([, count, , id, isLast]) => [[count], isLast ? null : id]);
}

/** Kick some jobs. The result is their number, which is 0 only if none is left. */
export function kick(tube: string, count: number, state: string): Request<number> {
  return operation([11, tube, Math.min(count, MAX_KICKED_JOBS), state], ([, kicked]) => kicked);
}

/** Return a dead or buried job to the tube in which it failed. The result is whether it did. */
export function replay({ id, tube, origin }: AnyJobInfo): Request<boolean> {
  return operation([18, [tube], origin ? "move" : "kick", "", 0, [id]], ([, count]) => count > 0);
}

export function kickJob(id: number): Request<boolean> {
  return operation([12, [id]], ([, missed]) => missed.length === 0);
}
