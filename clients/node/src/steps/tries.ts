/** The tries of a step that counts its own failures, and the delays between them. */

import type { Policy } from "../policies.js";
import type { Checkpoint, Checkpoints, Key } from "./checkpoints.js";

const DEFAULT_BACKOFF = { initialMs: 100, maxMs: 10_000 };
const DEFAULT_MAX_DELAY_MS = 3_600_000;
/** The part by which a delay varies, so that steps that fail together retry at different times. */
const JITTER = 0.1;

export type Retries = Pick<Policy, "maxAttempts" | "backoff">;

/** The value of an `error` or a `failure` checkpoint. */
export interface Failure {
  readonly error: string;
  readonly kind?: string;
  /** The backoff after a try. Without it, the failure is final. */
  readonly delay_ms?: number | undefined;
  /** Whether the try has ended with `Snooze`. It then has no other field. */
  readonly snoozed?: true;
  /** The number of checkpoints when the failure was returned. */
  readonly after?: number;
  /** The outcome of a child that is not dead. */
  readonly outcome?: "cancelled" | "expired" | "removed" | undefined;
}

export interface Tries {
  /** The number of the try that has no `error` yet. */
  readonly next: number;
  /** Whether that try has a `start`. */
  readonly isOpen: boolean;
  /** The number of failed tries since the last snooze or death, and the last of them. */
  readonly failures: number;
  readonly last: Checkpoint | undefined;
  /** Whether the last try has ended with `Snooze`. */
  readonly isPolling: boolean;
}

export function toFailure({ body }: Checkpoint): Failure {
  return JSON.parse(body.toString());
}

export function countTries(checkpoints: Checkpoints, step: Key): Tries {
  let [failures, isPolling] = [0, false];
  let last: Checkpoint | undefined;
  for (let next = 1; ; next++) {
    const error = checkpoints.find("error", step, next);
    const latest = error ?? checkpoints.find("start", step, next);
    if (latest && latest.position < checkpoints.lastDeath) continue;
    if (!error) return { next, isOpen: latest !== undefined, failures, last, isPolling };
    isPolling = Boolean(toFailure(error).snoozed);
    [failures, last] = isPolling ? [0, undefined] : [failures + 1, error];
  }
}

/** Return the delay after this number of failures. `random` is from 0 to 1. */
export function findBackoffMs({ backoff }: Retries, failures: number, random: number): number {
  const rule = backoff ?? DEFAULT_BACKOFF;
  let delayMs: number;
  if ("initialMs" in rule) {
    const { initialMs, factor = 2, maxMs = DEFAULT_MAX_DELAY_MS } = { factor: 2, ...rule };
    delayMs = initialMs && Math.min(initialMs * factor ** (failures - 1), maxMs);
  } else {
    delayMs = rule[Math.min(failures, rule.length) - 1] ?? 0;
  }
  return Math.round(delayMs * (1 + JITTER * (2 * random - 1)));
}
