/** The options of a put, and their conversion to the protocol. */

import { isUint8Array } from "node:util/types";
import * as check from "./arguments.js";
import { stringify } from "./core/json.js";
import type { Put, Unique } from "./core/protocol.js";

const DEFAULT_PRIORITY = 65_536;
const DEFAULT_TTR_MS = 60_000;
const DEFAULT_OPEN_MS = 3_600_000;

/** The payload of a job. A tube with a declared type accepts only `json` of that type. */
export type Payload<Data = unknown> =
  | { json: Data; body?: never }
  | (unknown extends Data ? { body: string | Uint8Array; json?: never } : never);

/** The options of any new job. */
export interface JobOptions {
  /** Lower numbers run first. The default is that of the tube's policy, or 65,536. */
  priority?: number | undefined;
  delayMs?: number | undefined;
  /** The time at which the job becomes ready, instead of `delayMs`. */
  runAt?: Date | undefined;
  /** Time to run: how long the job stays with a blocked worker. The default is 60 seconds. */
  ttrMs?: number | undefined;
  /** Time to live: the job expires if it has not started within this time. */
  ttlMs?: number | undefined;
  /** An attempt fails if it takes longer than this. */
  timeLimitMs?: number | undefined;
  headers?: Readonly<Record<string, string>> | undefined;
  /** The groups of a tube are served in turn. */
  group?: string | undefined;
  /** The ID of a waiting parent, which then also waits for this job. */
  parent?: number | undefined;
}

export interface PutManyOptions extends JobOptions {
  /** For an hour, repeating the put with this key returns the original IDs. */
  idempotencyKey?: string | undefined;
  /** Further tubes, each of which receives a copy. */
  copyTo?: readonly string[] | undefined;
  /** Whether to skip the tubes that do not exist. */
  onlyExisting?: boolean | undefined;
  /** Stops waiting for the reply. A put that has already been sent can still take effect. */
  signal?: AbortSignal | undefined;
}

export interface PutOptions extends PutManyOptions {
  /** While the tube has a job with this key, the put returns the ID of that job. */
  unique?: string | UniqueOptions | undefined;
}

export interface SuccessorOptions extends JobOptions {
  /** A unique key that is free, or that the successor takes over from the running job. */
  unique?: string | Omit<UniqueOptions, "replace" | "maxDelayMs"> | undefined;
}

export interface ParentOptions extends JobOptions, Pick<PutManyOptions, "idempotencyKey"> {
  /** The parent expires unless it is closed within this time. The default is an hour. */
  closeWithinMs?: number | undefined;
}

export interface UniqueOptions {
  key: string;
  /** When the key becomes free. The default is "deleted". "forgotten" is `retainMs` later. */
  until?: "deleted" | "reserved" | "forgotten" | undefined;
  /** The longest time for which the key blocks other jobs. */
  forMs?: number | undefined;
  /** Whether the new job replaces the existing one. */
  replace?: boolean | undefined;
  /** With `replace`, the longest delay since the first of the puts. */
  maxDelayMs?: number | undefined;
}

const PAYLOAD = ["json", "body"];
const JOB = [
  "priority",
  "delayMs",
  "runAt",
  "ttrMs",
  "ttlMs",
  "timeLimitMs",
  "headers",
  "group",
  "parent",
];
const PUT_MANY = [...JOB, "idempotencyKey", "copyTo", "onlyExisting", "signal"];
const PUT = [...PAYLOAD, ...PUT_MANY, "unique"];
const PARENT = [...PAYLOAD, ...JOB, "idempotencyKey", "closeWithinMs"];

export function toPut(tube: string, options: Payload & PutOptions): Put {
  check.checkOptions(options, PUT);
  return build(tube, [options], options);
}

export function toPutMany(tube: string, payloads: Iterable<Payload>, options: PutManyOptions): Put {
  const list = [...payloads];
  for (const payload of list) check.checkOptions(payload, PAYLOAD);
  check.checkOptions(options, PUT_MANY);
  return build(tube, list, options);
}

export function toParent(tube: string, options: Payload & ParentOptions): Put {
  check.checkOptions(options, PARENT);
  const openMs = check.limit("closeWithinMs", options.closeWithinMs) || DEFAULT_OPEN_MS;
  return { ...build(tube, [options], options), openMs };
}

export function toSuccessor(tube: string, options: Payload & SuccessorOptions): Put {
  check.checkOptions(options, [...PAYLOAD, ...JOB, "unique"]);
  return build(tube, [options], options);
}

/** Convert a child or a scheduled job, which can have neither keys nor copies. */
export function toJob(tube: string, options: Payload & JobOptions): Put {
  check.checkOptions(options, [...PAYLOAD, ...JOB]);
  return build(tube, [options], options);
}

function build(tube: string, payloads: Payload[], options: PutOptions): Put {
  const { priority = DEFAULT_PRIORITY, headers = {}, copyTo = [], idempotencyKey, group } = options;
  check.integer("priority", priority, 0, 0xffff_ffff);
  if (!Array.isArray(copyTo)) throw check.invalid("copyTo", "an array", copyTo);
  const delay = toDelay(options);
  const ttrMs = check.duration("ttrMs", options.ttrMs ?? DEFAULT_TTR_MS);
  return {
    tube: check.tubeName(tube),
    jobs: payloads.map((payload, index) => {
      const name = payloads.length > 1 ? `payloads[${index}].json` : "json";
      return [priority, delay, ttrMs, toBody(payload, name)];
    }),
    idempotencyKey: idempotencyKey === undefined ? "" : check.key("idempotencyKey", idempotencyKey),
    unique: options.unique === undefined ? null : toUnique(options.unique),
    takesDefaultPriority: options.priority === undefined,
    takesDefaultTtr: options.ttrMs === undefined,
    ttlMs: check.limit("ttlMs", options.ttlMs),
    copyTo: copyTo.map(check.tubeName),
    onlyExisting: Boolean(options.onlyExisting),
    headers: check.headers(headers),
    timeLimitMs: check.limit("timeLimitMs", options.timeLimitMs),
    group: group === undefined || group === "" ? "" : check.key("group", group),
    parent: check.jobId(options.parent ?? 0),
    openMs: 0,
    runAtMs: options.runAt?.getTime() ?? null,
  };
}

function toBody({ json, body }: Payload, name: string): Buffer {
  if ((json === undefined) === (body === undefined)) {
    throw new TypeError("a job needs either json or body");
  }
  const value = body ?? stringify(json, name);
  // Bytes are copied, because the caller may reuse them before they are sent.
  if (typeof value === "string" || isUint8Array(value)) return Buffer.from(value);
  throw check.invalid("body", "a string or a Uint8Array", body);
}

function toDelay({ delayMs, runAt }: JobOptions): number | Date {
  if (runAt === undefined) return check.delay(delayMs ?? 0);
  if (delayMs !== undefined) throw new TypeError("delayMs and runAt cannot be combined");
  return check.date("runAt", runAt);
}

function toUnique(unique: string | UniqueOptions): Unique {
  const options = typeof unique === "string" ? { key: unique } : unique;
  check.record("unique", options, "a string or an object with a key");
  check.checkOptions(options, ["key", "until", "forMs", "replace", "maxDelayMs"]);
  const { key, until = "deleted", forMs, replace, maxDelayMs } = options;
  const fields = [
    check.key("unique", key),
    check.choice(["deleted", "reserved", "forgotten"], "until", until) === "reserved",
    check.limit("forMs", forMs),
    Boolean(replace),
    check.limit("maxDelayMs", maxDelayMs),
  ] as const;
  return until === "forgotten" ? [...fields, true] : fields;
}
