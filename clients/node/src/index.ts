/**
 * A client and worker for raftd.
 *
 * `core/` holds the protocol. It touches no socket, file, timer or clock: it receives bytes and the
 * current time, and returns the bytes to send. Read it from the bottom up:
 *
 *     msgpack.ts, frames.ts   bytes
 *     json.ts, content.ts     payloads and results
 *     protocol.ts             requests and replies
 *     link.ts                 connections (with nodes.ts, the choice of a node)
 *     session.ts              requests that outlive connections (with batching.ts)
 *     subscription.ts         the jobs that a worker holds (with prefetch.ts)
 *
 * `sockets.ts` connects the core to the network, and `driver.ts` to the event loop. `client.ts` and
 * `worker.ts` are the public API, and `attempt.ts` runs the handler for one job. `steps/` has its
 * steps. The first three lines do no I/O:
 *
 *     checkpoints.ts, tries.ts   the stored values
 *     operations.ts              the state of each call
 *     journal.ts                 the order of results, and the next action
 *     runner.ts                  the driver (with store.ts, step_runner.ts, unwinding.ts and
 *                                late_branches.ts)
 *     calls.ts                   the methods of a job
 */

import * as errors from "./errors.js";
import { Bury, DeadLetter, Retry, Snooze } from "./verdicts.js";

// An error has the name of its class, which a minifier would change.
for (const [value, type] of Object.entries({ ...errors, Bury, DeadLetter, Retry, Snooze })) {
  Object.defineProperty(type, "name", { value });
}

export {
  Client,
  type ClientOptions,
  type EraseOptions,
  type FindOptions,
  type HistoryOptions,
  type ReadOptions,
  type SignalOptions,
  type StepValues,
  type WaitOptions,
} from "./client.js";
export type {
  AnyJobInfo,
  CheckpointInfo,
  Children,
  JobInfo,
  JobResult,
  Outcome,
  TubeStats,
} from "./core/protocol.js";
export * from "./errors.js";
export type { Job } from "./job.js";
export type { Policy } from "./policies.js";
export type {
  JobOptions,
  ParentOptions,
  Payload,
  PutManyOptions,
  PutOptions,
  SuccessorOptions,
  UniqueOptions,
} from "./puts.js";
export type { Schedule, ScheduleInfo } from "./schedules.js";
export type {
  Child,
  ChildOptions,
  ChildWaitOptions,
  Stored,
  WaitForOptions,
  Withdrawable,
} from "./steps/calls.js";
export type { StepOptions } from "./steps/operations.js";
export { type FakeJob, type MakeJobOptions, makeJob } from "./testing.js";
export type { Tracing } from "./tracing.js";
export { Bury, DeadLetter, Retry, Snooze, Verdict } from "./verdicts.js";
export type { Handler, Logger, StopOptions, Worker, WorkerEvents, WorkOptions } from "./worker.js";
