import { setImmediate as nextTurn } from "node:timers/promises";
import * as check from "./arguments.js";
import { Content } from "./core/content.js";
import type { Children, NewJob, Outcome, Put } from "./core/protocol.js";
import { Cancelled, ChildFailed, StepFailed } from "./errors.js";
import { Job, type JobContext, type Untyped } from "./job.js";
import { describeTry, isError } from "./outcomes.js";
import { type JobOptions, type Payload, toJob } from "./puts.js";
import { encode, type Performer } from "./steps/calls.js";
import type { Operation, Step, Wait } from "./steps/operations.js";
import { kindOf } from "./verdicts.js";

/** A step that has snoozed this often counts as an endless wait. */
const MAX_SNOOZES = 100;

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
  /**
   * The values of signals, children and steps to skip, by name. An Error is a final failure, and a
   * mailbox has an array. A `Cancelled` cancels the job at that call.
   */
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
    openSteps: () => makePerformer(new Map(Object.entries(stored)), id, record.spawned),
  };
  return Object.assign(new Job<Data, Untyped, Tube>(context), record);
}

/** Return a performer in which steps run, and sleeps and timeouts end after them. */
function makePerformer(
  stored: Map<string, unknown>,
  parent: number,
  spawned: RecordedJob[],
): Performer {
  const readCounts = new Map<string, number>();
  let [isCancelled, callCount] = [false, 0];
  const find = (name: string, toError: (failure: ReturnType<typeof describeTry>) => Error) => {
    const value = stored.get(name);
    if (isError(value)) throw toError(describeTry(value));
    return encode(value, `stored.${name}`);
  };
  const waitForOtherBranches = async () => {
    await nextTurn();
    for (let seen = -1; seen < callCount; await nextTurn()) seen = callCount;
  };
  const poll = async (step: Step) => {
    for (let snoozes = 1; ; snoozes++) {
      try {
        return await step.run(undefined);
      } catch (thrown) {
        if (kindOf(thrown) !== "Snooze") throw thrown;
        step.signal?.throwIfAborted();
        if (snoozes < MAX_SNOOZES) continue;
        await waitForOtherBranches();
        throw thrown;
      }
    }
  };
  const wait = async ({ kind, name, timeoutMs }: Wait) => {
    const values = kind === "mailbox" ? (stored.get(name) ?? []) : [stored.get(name)];
    const index = kind === "mailbox" ? (readCounts.get(name) ?? 0) : 0;
    if (!Array.isArray(values)) throw check.invalid(`stored.${name}`, "an array", values);
    if (stored.has(name) && index < values.length) {
      readCounts.set(name, index + 1);
      return encode(values[index], `stored.${name}`);
    }
    // In a race, a value wins against a timeout, and a timeout against an endless wait.
    if (timeoutMs !== Infinity) return nextTurn(encode(undefined));
    await waitForOtherBranches();
    throw new Error(`the wait for "${name}" would never end; pass its value in the option stored`);
  };
  const perform = async (operation: Operation) => {
    const { name } = operation;
    callCount++;
    isCancelled ||= stored.get(name) instanceof Cancelled;
    if (isCancelled && !operation.isCleanup) throw new Cancelled();
    switch (operation.kind) {
      case "step":
        if (!stored.has(name)) return poll(operation);
        return find(name, ({ error, kind }) => new StepFailed(name, error, kind));
      case "spawn":
        return encode(parent + spawned.push(toRecord(operation.put)));
      case "join":
        return find(name, ({ error }) => new ChildFailed(name, operation.id, "dead", error));
      default:
        operation.signal?.addEventListener("abort", () => {
          operation.isWithdrawn = true;
        });
        return wait(operation);
    }
  };
  return { perform, reject() {}, cleanUp: (run) => run() };
}

function toRecord({ tube, jobs, headers }: Put): RecordedJob {
  const content = new Content((jobs[0] as NewJob)[3]);
  return Object.assign(content, { tube, headers: Object.fromEntries(headers) });
}

function toChildren(outcomes: Partial<Record<Outcome, number>>): Children {
  const total = Object.values(outcomes).reduce((sum, count) => sum + count, 0);
  return { total, pending: 0, done: 0, dead: 0, cancelled: 0, expired: 0, removed: 0, ...outcomes };
}
