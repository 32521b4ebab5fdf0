/** Schedules (docs/applications/schedules.md), and their conversion to and from the protocol. */

import * as check from "./arguments.js";
import { type Fields, type NewJob, toDate } from "./core/protocol.js";
import { type JobOptions, type Payload, toJob } from "./puts.js";

/** Exactly one of `cron`, `everyMs` and `at`. `zone` defaults to UTC. */
type Timing =
  | { cron: string; zone?: string | undefined; everyMs?: never; at?: never }
  | { everyMs: number; cron?: never; zone?: never; at?: never }
  | { at: Date; cron?: never; zone?: never; everyMs?: never };

interface ScheduleOptions<Tube>
  extends Pick<JobOptions, "priority" | "ttrMs" | "timeLimitMs" | "headers"> {
  tube: Tube;
  /** By default, "one" job replaces the occurrences that were missed in an outage. */
  catchUp?: "none" | "one" | undefined;
  /** With "skip", no job is put while the previous job is unfinished. */
  overlap?: "allow" | "skip" | undefined;
}

/** A job, and the times at which the cluster puts it. */
export type Schedule<Data = unknown, Tube = string> = ScheduleOptions<Tube> &
  Timing &
  Payload<Data>;

export interface ScheduleInfo {
  name: string;
  /** The settings in effect, without the payload. */
  schedule: ScheduleOptions<string> & Timing;
  isPaused: boolean;
  /** The times of the next and the previous occurrence, if they are known. */
  next: Date | undefined;
  last: Date | undefined;
  /** The numbers of occurrences that have put a job, and that were skipped. */
  put: number;
  skipped: number;
}

const SCHEDULE = ["tube", "cron", "zone", "everyMs", "at", "catchUp", "overlap"];
const JOB = ["json", "body", "priority", "ttrMs", "timeLimitMs", "headers"];

export function encodeSchedule(schedule: Schedule): Fields {
  check.checkOptions(schedule, [...SCHEDULE, ...JOB]);
  const { tube, cron, zone, everyMs, at, catchUp, overlap = "allow", ...job } = schedule;
  if ([cron, everyMs, at].filter((value) => value !== undefined).length !== 1 || (zone && !cron)) {
    throw new TypeError("a schedule needs either cron with an optional zone, everyMs, or at");
  }
  if (job.ttrMs !== undefined) check.duration("ttrMs", job.ttrMs, 1000);
  const put = toJob(tube, job);
  return [
    ...[tube, put.jobs[0] as NewJob, cron === undefined ? "" : check.key("cron", cron)],
    ...[check.key("zone", zone ?? "UTC"), check.limit("everyMs", everyMs)],
    at === undefined ? 0 : Math.max(1, +check.date("at", at)),
    // A one-time schedule is never missed, and would run again if its plan changed.
    check.choice(["none", "one"], "catchUp", catchUp ?? (at ? "none" : "one")) === "one",
    check.choice(["allow", "skip"], "overlap", overlap) === "skip",
    ...[put.takesDefaultPriority, put.takesDefaultTtr, put.headers, put.timeLimitMs],
  ];
}

export function decodeSchedule(fields: Fields): ScheduleInfo {
  const [name, _version, plan, isPaused, nextMs, lastMs, _lastJob, put, skipped] = fields;
  const [tube, [priority, , ttrMs], cron, zone, everyMs, atMs, putsMissed, skipsOverlap] = plan;
  const schedule: ScheduleInfo["schedule"] = {
    ...{ tube, priority, ttrMs, headers: Object.fromEntries(plan[10]) },
    ...(plan[11] ? { timeLimitMs: plan[11] } : {}),
    ...(cron ? { cron, zone } : everyMs ? { everyMs } : { at: new Date(atMs) }),
    catchUp: putsMissed ? "one" : "none",
    overlap: skipsOverlap ? "skip" : "allow",
  };
  const [next, last] = [toDate(nextMs), toDate(lastMs)];
  return { name, schedule, isPaused, next, last, put, skipped };
}
