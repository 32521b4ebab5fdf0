/** The policy of a tube (docs/applications/policies.md), and its conversion to and from the protocol. */

import * as check from "./arguments.js";
import type { Fields } from "./core/protocol.js";

/** A delay that grows by `factor` (default: 2) up to `maxMs` (default: one hour). */
type Backoff = { initialMs: number; factor?: number | undefined; maxMs?: number | undefined };

/** Rules for the jobs of a tube, for workers in every language. Omitted limits do not apply. */
export interface Policy {
  /** The number of failed attempts after which a job is dead. */
  maxAttempts?: number | undefined;
  /** The delays after failed attempts. In a list of milliseconds, the last one repeats. */
  backoff?: readonly number[] | Backoff | undefined;
  /** The tube for dead jobs. Without it, they are buried. */
  deadLetter?: string | undefined;
  ttlMs?: number | undefined;
  onExpire?: "discard" | "dead_letter" | undefined;
  maxJobs?: number | undefined;
  maxBytes?: number | undefined;
  overflow?: "reject" | "drop_oldest" | "dead_letter_oldest" | undefined;
  /** Jobs per second, of which `burst` can start at once. The default suits the rate. */
  rate?: number | undefined;
  burst?: number | undefined;
  /** The number of jobs that all workers together can run at the same time. */
  concurrency?: number | undefined;
  /** The time for which results are kept. 0 discards them. The default is up to an hour. */
  retainMs?: number | undefined;
  defaultTtrMs?: number | undefined;
  defaultPriority?: number | undefined;
  /** The time after which an unused tube is removed with its jobs. */
  expiresMs?: number | undefined;
  timeLimitMs?: number | undefined;
  groupConcurrency?: number | undefined;
  /** Whether the jobs of a group run one at a time, in order. */
  ordered?: boolean | undefined;
  /** Whether an ordered group stops at a dead job, which is the default, or continues. */
  onDead?: "continue" | "hold" | undefined;
  maxWaitMs?: number | undefined;
  /** Whether a record of each finished job is kept for `retainMs`. */
  history?: boolean | undefined;
  /** The time after which a dead job is removed. */
  deadTtlMs?: number | undefined;
}

const THOUSANDTHS = 1000;
/** The position of the rate in jobs per second, which is 0 if the rounded rate is exact. */
const EXACT_RATE = 24;
/** The position of the flag for a `retainMs` of 0, whose own field would mean the default. */
const DISCARDS_RESULTS = 25;
/** The position of the flag for an omitted `burst`, whose own field is then 1. */
const HAS_DEFAULT_BURST = 26;
const MIN_RATE = 1e-8;
const { MAX_SAFE_INTEGER } = Number;
// biome-ignore lint/suspicious/noExplicitAny: each field has its own type
type Convert = (name: string, value: any) => unknown;
const count: Convert = (name, value) => check.integer(name, value, 1, MAX_SAFE_INTEGER);
const oneOf = (...choices: unknown[]): Convert => check.choice.bind(null, choices);

/** The position of each field except `backoff`, its value if it is omitted, and its encoding. */
const FIELDS: Record<Exclude<keyof Policy, "backoff">, [number, unknown, Convert]> = {
  maxAttempts: [0, 0, count],
  deadLetter: [4, "", (_, value) => check.tubeName(value)],
  ttlMs: [5, 0, check.limit],
  onExpire: [6, "discard", oneOf("discard", "dead_letter")],
  maxJobs: [7, 0, count],
  maxBytes: [8, 0, count],
  overflow: [9, "reject", oneOf("reject", "drop_oldest", "dead_letter_oldest")],
  rate: [10, 0, (name, value) => toThousandths(name, value, MIN_RATE)],
  burst: [11, 1, count],
  concurrency: [12, 0, count],
  retainMs: [13, 0, check.duration],
  defaultTtrMs: [14, 0, (name, value) => check.duration(name, value, 1000)],
  defaultPriority: [15, null, (name, value) => check.integer(name, value, 0, 0xffff_ffff)],
  expiresMs: [16, 0, check.limit],
  timeLimitMs: [17, 0, check.limit],
  groupConcurrency: [18, 0, count],
  ordered: [19, false, oneOf(true, false)],
  onDead: [20, false, (name, value) => oneOf("continue", "hold")(name, value) === "hold"],
  maxWaitMs: [21, 0, check.limit],
  history: [22, false, oneOf(true, false)],
  deadTtlMs: [23, 0, check.limit],
};

/** Check the types of the fields. The cluster checks their ranges and combinations. */
export function encodePolicy(policy: Policy): Fields {
  check.checkOptions(policy, ["backoff", ...Object.keys(FIELDS)]);
  const fields: Fields = [0, ...encodeBackoff(policy.backoff ?? [])];
  for (const [name, [position, omitted, convert]] of Object.entries(FIELDS)) {
    const value = policy[name as keyof Policy];
    fields[position] = value === undefined ? omitted : convert(name, value);
  }
  if (policy.onDead === undefined) fields[FIELDS.onDead[0]] = policy.ordered ?? false;
  const { rate = 0 } = policy;
  fields[EXACT_RATE] = fields[FIELDS.rate[0]] / THOUSANDTHS === rate ? 0 : rate;
  fields[DISCARDS_RESULTS] = policy.retainMs === 0;
  fields[HAS_DEFAULT_BURST] = rate > 0 && policy.burst === undefined;
  return fields;
}

export function decodePolicy(fields: Fields): Policy {
  const given = Object.entries(FIELDS).filter(
    ([, [at, omitted]]) => at < fields.length && fields[at] !== omitted,
  );
  const policy: Policy = Object.fromEntries(given.map(([name, [at]]) => [name, fields[at]]));
  const [, delays, factor, maxMs] = fields;
  if (factor) policy.backoff = { initialMs: delays[0], factor: factor / THOUSANDTHS, maxMs };
  else if (delays.length) policy.backoff = delays;
  if (policy.rate) policy.rate = fields[EXACT_RATE] || policy.rate / THOUSANDTHS;
  if (policy.rate && !fields[HAS_DEFAULT_BURST]) policy.burst ??= 1;
  if (fields[DISCARDS_RESULTS]) policy.retainMs = 0;
  if (policy.ordered) policy.onDead = policy.onDead ? "hold" : "continue";
  return policy;
}

function encodeBackoff(backoff: readonly number[] | Backoff): Fields {
  if (Array.isArray(backoff)) return [backoff.map((ms) => check.duration("backoff", ms)), 0, 0];
  check.record("backoff", backoff, "an array of milliseconds or an object with initialMs");
  check.checkOptions(backoff, ["initialMs", "factor", "maxMs"]);
  const { initialMs, factor = 2, maxMs = 3_600_000 } = backoff as Backoff;
  const delays = [check.duration("initialMs", initialMs)];
  return [delays, toThousandths("factor", factor), check.duration("maxMs", maxMs)];
}

/** The result is never 0, which means no limit. */
function toThousandths(name: string, value: number, min = 1 / THOUSANDTHS): number {
  const isValid = typeof value === "number" && value >= min && value <= 1e6;
  if (!isValid) throw check.invalid(name, `a number from ${min} to 1000000`, value);
  // The cluster checks the rounded rate, and rounds a half to the even number.
  const rounded = Math.round(value * THOUSANDTHS);
  return Math.max(1, rounded - value * THOUSANDTHS === 0.5 ? rounded - (rounded % 2) : rounded);
}
