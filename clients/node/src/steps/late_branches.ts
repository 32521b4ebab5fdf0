/**
 * Branches that make a call after their job was suspended, because they have awaited something
 * else for longer than the quiet time. The worker wakes such a job, and then waits longer.
 */

import type { Delivery } from "../core/protocol.js";
import * as protocol from "../core/protocol.js";
import { RaftdError } from "../errors.js";
import type { StoreHost } from "./store.js";

/** The time without a call or a result, after which a job counts as waiting. */
export const QUIET_MS = 50;
const [MIN_LONGER_MS, MAX_LONGER_MS] = [1000, 60_000];
const MAX_JOBS = 1000;

/** The quiet times for the next attempts of jobs in this process. */
const longerTimes = new Map<string, number>();

export function takeQuietMs(job: Delivery): number {
  const quietMs = longerTimes.get(toKey(job)) ?? QUIET_MS;
  longerTimes.delete(toKey(job));
  return quietMs;
}

/** Wake a job whose branch was `lateMs` too late. Return false if that is refused. */
export async function wakeForBranch(host: StoreHost, lateMs: number): Promise<boolean> {
  const { reservation } = host;
  longerTimes.set(toKey(reservation), Math.min(MIN_LONGER_MS + 2 * lateMs, MAX_LONGER_MS));
  const [oldest = ""] = longerTimes.keys();
  if (longerTimes.size > MAX_JOBS) longerTimes.delete(oldest);
  const job = await host.send(protocol.lookUp(reservation.id, false));
  if (job instanceof RaftdError) return false;
  // A kick would end a backoff, after which the job runs anyway.
  if (!job?.awaits || [job.awaits, ...job.otherAwaits].some(isBackoff)) return true;
  return !((await host.send(protocol.kickJob(job.id))) instanceof RaftdError);
}

function isBackoff(name: string): boolean {
  return name.startsWith("error");
}

function toKey({ tube, id }: Delivery): string {
  return `${id} ${tube}`;
}
