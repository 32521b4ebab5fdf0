import * as check from "./arguments.js";
import { Content } from "./core/content.js";
import type { Children, NewJob, Outcome, Put } from "./core/protocol.js";
import { ChildFailed, StepFailed } from "./errors.js";
import { Job, type JobContext, type Untyped } from "./job.js";
import { describe, isError } from "./outcomes.js";
import { type JobOptions, type Payload, toJob } from "./puts.js";
import { encode, type Journal } from "./steps.js";

export interface MakeJobOptions<Tube>
  extends Pick<JobOptions, "priority" | "group" | "headers" | "parent"> {
  tube?: Tube;
  id?: number;
  attempt?: number;
  isLastAttempt?: boolean;
  createdAt?: Date;
  /** The numbers of children by outcome, which make the job a parent. */
  children?: Partial<Record<Outcome, number>>;
  signal?: AbortSignal;
  /** The values of signals, children and steps to skip, by name. An Error is a final failure. */
  stored?: Readonly<Record<string, unknown>>;
}

type RecordedJob = Content<Untyped> & { tube: string; headers: Record<string, string> };

/** A job that records what its handler does. */
export interface FakeJob<Data = Untyped, Tube = string> extends Job<Data, Untyped, Tube> {
  readonly successors: RecordedJob[];
  readonly spawned: RecordedJob[];
  readonly progress: { fraction: number; text: string }[];
}

/** Return a job that needs no cluster, for the unit test of a handler. */
export function makeJob<Data, Tube extends string = string>(
  options: Payload<Data> & MakeJobOptions<Tube>,
): FakeJob<Data, Tube> {
  const { tube = "test", id = 1, attempt = 1, signal, stored = {}, ...more } = options;
  const { isLastAttempt = false, createdAt = new Date(), children, ...rest } = more;
  const { jobs, headers, group, parent } = toJob(tube, rest as Payload);
  const [priority, , , body] = jobs[0] as NewJob;
  const failures = check.integer("attempt", attempt, 1, Number.MAX_SAFE_INTEGER) - 1;
  const record: Pick<FakeJob, "successors" | "spawned" | "progress"> = {
    successors: [],
    spawned: [],
    progress: [],
  };
  const context: JobContext = {
    reservation: {
      ...{ id, token: 1, tube, body, priority, failures, headers, group, parent, isLastAttempt },
      createdMs: +check.date("createdAt", createdAt),
      children: children && toChildren(children),
    },
    signal: signal ?? new AbortController().signal,
    reportProgress: (fraction, text) => record.progress.push({ fraction, text }),
    addSuccessor: (put) => record.successors.push(toRecord(put)),
    openJournal: () => makeJournal(new Map(Object.entries(stored)), id, record.spawned),
  };
  return Object.assign(new Job<Data, Untyped, Tube>(context), record);
}

/** Return a journal in which steps run, and sleeps and timeouts end at once. */
function makeJournal(
  stored: Map<string, unknown>,
  parent: number,
  spawned: RecordedJob[],
): Journal {
  const find = (name: string, toFailure: (error: string) => Error) => {
    const value = stored.get(name);
    if (isError(value)) throw toFailure(describe(value).message);
    return encode(value, `stored.${name}`);
  };
  return {
    step: async (name, run) =>
      stored.has(name) ? find(name, (error) => new StepFailed(name, error)) : run(),
    async wait(name, timeoutMs) {
      if (stored.has(name) || timeoutMs !== Infinity)
        return encode(stored.get(name), `stored.${name}`);
      throw new Error(
        `the wait for "${name}" would never end; pass its value in the option stored`,
      );
    },
    spawn: async (_name, put) => parent + spawned.push(toRecord(put)),
    join: async (name, id) => find(name, (error) => new ChildFailed(name, id, "dead", error)),
    reject() {},
  };
}

function toRecord({ tube, jobs, headers }: Put): RecordedJob {
  const content = new Content((jobs[0] as NewJob)[3]);
  return Object.assign(content, { tube, headers: Object.fromEntries(headers) });
}

function toChildren(outcomes: Partial<Record<Outcome, number>>): Children {
  const total = Object.values(outcomes).reduce((sum, count) => sum + count, 0);
  return { total, pending: 0, done: 0, dead: 0, cancelled: 0, expired: 0, removed: 0, ...outcomes };
}
