/** The calls that a handler awaits, and the state of each that follows from the checkpoints. */

import { EMPTY, type JobResult, type Put } from "../core/protocol.js";
import { ChildFailed, StepFailed, TimedOut } from "../errors.js";
import { type Ending, withOrigin } from "../outcomes.js";
import { type Checkpoint, type Checkpoints, type Key, toName } from "./checkpoints.js";
import { countTries, type Failure, type Retries, toFailure } from "./tries.js";

/** More checkpoints than a job can have. */
const MAX_CHECKPOINTS = 2 ** 20;

export interface StepOptions extends Retries {
  /** Return whether an error is worth another try. By default, every error is. */
  retryOn?: ((error: unknown) => boolean) | undefined;
  /** A try fails if it takes longer than this. Inside the step, `job.signal` is then aborted. */
  timeLimitMs?: number | undefined;
  /** Whether the last value of this name stays with the job's result, for `Client.read`. */
  keep?: boolean | undefined;
  /** Withdraws the call when it has lost a race. A try that is running is not interrupted. */
  signal?: AbortSignal | undefined;
}

export interface Call extends Key {
  /** Whether the call was made in `Job.cleanUp`, so that a cancellation does not end it. */
  readonly isCleanup: boolean;
  readonly signal: AbortSignal | undefined;
  /** Whether the handler has used the promise of the call. */
  isAwaited?: true;
  /** Whether its signal or the job's cancellation has ended the call. */
  isWithdrawn?: true;
}

export interface Step extends Call {
  readonly kind: "step";
  readonly options: StepOptions;
  run(signal: AbortSignal | undefined): Promise<Buffer>;
  /** Whether a try has begun in this attempt. */
  hasRun?: true;
  /** The time of the next try after a `Snooze`. */
  pollAt?: number | undefined;
  /** The final failure of a step that has used up the job's attempts. */
  failure?: Failure;
  /** The last error in this attempt, whose stack explains the death of the job. */
  thrown?: unknown;
}

export interface Wait extends Call {
  readonly kind: "sleep" | "signal" | "mailbox";
  readonly timeoutMs: number;
  /** The number of the signal that has ended the wait. */
  slot?: number;
}

export interface Spawn extends Call {
  readonly kind: "spawn";
  readonly put: Put;
  /** The time of the next put, if the last one has found no room. */
  retryAt?: number;
}

/** A wait for the end of a child, whose key it has. */
export interface Join extends Call {
  readonly kind: "join";
  readonly id: number;
  /** Whether it waits until all children have ended. */
  readonly isForAll: boolean;
  readonly timer: (Key & { readonly timeoutMs: number }) | undefined;
  /** What the last check has found. The end of an orphan does not wake the job. */
  found?: JobResult | "pending" | "orphan";
  checkAt?: number;
}

export type Operation = Step | Wait | Spawn | Join;

export type Work =
  | { readonly type: "write"; readonly name: string; readonly body: Buffer }
  | { readonly type: "run"; readonly step: Step }
  | { readonly type: "put"; readonly spawn: Spawn }
  | { readonly type: "check"; readonly join: Join };

/** It returns in the order of `place`, which is usually the position of its checkpoint. */
export type Ready = { readonly is: "ready"; readonly place: number; outcome(): Ending<Buffer> };
/** It waits for the checkpoint `awaits`. At the time `until`, it needs `work`. */
export type Parked = {
  readonly is: "parked";
  readonly awaits: string;
  readonly until: number;
  readonly work: Work;
};
export type State =
  | Ready
  | Parked
  | { readonly is: "new"; readonly work: Work }
  | { readonly is: "busy" }
  // These two have an outcome without a checkpoint.
  | { readonly is: "done"; readonly body: Buffer }
  | { readonly is: "failed"; readonly failure: Failure };

/** The state that all operations of an attempt share. */
export interface Facts {
  readonly checkpoints: Checkpoints;
  /** For each name of a signal, the number of values that have been returned. */
  readonly readSignals: ReadonlyMap<string, number>;
  readonly hasPendingChildren: boolean;
}

/** Return whether a step stores the start of each try, so that a crash counts as a failure. */
export function hasOwnRules({ options }: Step): boolean {
  const { maxAttempts, backoff, retryOn, timeLimitMs } = options;
  return (maxAttempts ?? backoff ?? retryOn ?? timeLimitMs) !== undefined;
}

/** Return whether an operation waits for an event, as a step does after a `Snooze`. */
export function isWait(operation: Operation): boolean {
  if (operation.kind === "step") return operation.pollAt !== undefined;
  return operation.kind !== "spawn" || operation.retryAt !== undefined;
}

export function examine(operation: Operation, facts: Facts): State {
  switch (operation.kind) {
    case "step":
      return examineStep(operation, facts.checkpoints);
    case "spawn":
      return examineSpawn(operation, facts.checkpoints);
    case "join":
      return examineJoin(operation, facts);
    default:
      return examineWait(operation, facts);
  }
}

function examineStep(step: Step, checkpoints: Checkpoints): State {
  const ready =
    toValue(checkpoints.find("step", step)) ??
    toRejection(checkpoints.find("failure", step), ({ error, kind = "" }) =>
      withOrigin(new StepFailed(step.name, error, kind), step.thrown),
    );
  if (ready) return ready;
  if (step.failure) return { is: "failed", failure: step.failure };
  const [work, { last, next, isOpen }] = [
    { type: "run", step } as const,
    countTries(checkpoints, step),
  ];
  if (step.pollAt) return { is: "parked", awaits: toName("step", step), until: step.pollAt, work };
  if (!last || isOpen) return { is: "new", work };
  const { delay_ms: delayMs, ...failure } = toFailure(last);
  if (delayMs === undefined) return { is: "failed", failure };
  const until = checkpoints.lastKick > last.position ? 0 : last.storedAt + delayMs;
  return { is: "parked", awaits: toName("error", step, next - 1), until, work };
}

function examineSpawn(spawn: Spawn, checkpoints: Checkpoints): State {
  const [work, until] = [{ type: "put", spawn } as const, spawn.retryAt];
  return (
    toValue(checkpoints.find("child", spawn)) ??
    (until ? { is: "parked", awaits: toName("child", spawn), until, work } : { is: "new", work })
  );
}

function examineWait(wait: Wait, { checkpoints, readSignals }: Facts): State {
  const { kind, name } = wait;
  const use = { sleep: wait.use, signal: 1, mailbox: (readSignals.get(name) ?? 0) + 1 }[kind];
  const slot = { name, use };
  const signal = checkpoints.find("signal", slot);
  const timeout = kind === "mailbox" ? checkpoints.find("timeout", wait) : undefined;
  wait.slot = signal && signal.position < (timeout?.position ?? Infinity) ? use : 0;
  const awaits = kind === "sleep" ? toName("deadline", wait) : toName("signal", slot);
  const end = kind === "mailbox" ? toName("timeout", wait) : toName("signal", slot);
  return toValue(wait.slot ? signal : timeout) ?? examineTimer(wait, awaits, end, checkpoints);
}

/** Return the state of a wait that ends with the empty checkpoint `end` after its timeout. */
function examineTimer(
  timer: Key & { timeoutMs: number },
  awaits: string,
  end: string,
  checkpoints: Checkpoints,
): State {
  const deadline = checkpoints.find("deadline", timer);
  if (!deadline && timer.timeoutMs !== Infinity) {
    const [name, body] = [toName("deadline", timer), Buffer.from(`${timer.timeoutMs}`)];
    return { is: "new", work: { type: "write", name, body } };
  }
  const until = deadline ? deadline.storedAt + Number(deadline.body) : Infinity;
  return { is: "parked", awaits, until, work: { type: "write", name: end, body: EMPTY } };
}

function examineJoin(join: Join, { checkpoints, hasPendingChildren }: Facts): State {
  const { name, id, timer, found, checkAt = Infinity } = join;
  const ended =
    toValue(checkpoints.find("result", join)) ??
    toRejection(
      checkpoints.find("failure", join),
      ({ error, outcome }) => new ChildFailed(name, id, outcome ?? "dead", error),
    );
  const timeout = timer && checkpoints.find("signal", timer);
  if (timeout && timeout.position < (ended?.place ?? Infinity)) {
    const problem = `timed out waiting for the child "${name}", job ${id}`;
    return {
      is: "ready",
      place: timeout.position,
      outcome: () => ({ thrown: new TimedOut(problem) }),
    };
  }
  if (ended) return ended;
  if (typeof found === "object") {
    const { outcome, error, body } = found;
    if (outcome === "done") return { is: "done", body };
    return { is: "failed", failure: { error, outcome: outcome === "dead" ? undefined : outcome } };
  }
  const [awaits, work] = [toName("result", join), { type: "check", join } as const];
  if (!found && !(join.isForAll && hasPendingChildren)) return { is: "new", work };
  if (!timer) return { is: "parked", awaits, until: checkAt, work };
  const state = examineTimer(timer, awaits, toName("signal", timer), checkpoints);
  return state.is === "parked" && checkAt < state.until
    ? { ...state, until: checkAt, work }
    : state;
}

function toValue(checkpoint: Checkpoint | undefined): Ready | undefined {
  if (!checkpoint) return undefined;
  return { is: "ready", place: checkpoint.position, outcome: () => ({ value: checkpoint.body }) };
}

/** A failure is stored later than it returns. Its place is just before the position `after`. */
function toRejection(
  checkpoint: Checkpoint | undefined,
  toError: (failure: Failure) => Error,
): Ready | undefined {
  if (!checkpoint) return undefined;
  const [failure, { position }] = [toFailure(checkpoint), checkpoint];
  const place = (failure.after ?? position) - 1 + (position + 1) / MAX_CHECKPOINTS;
  return { is: "ready", place, outcome: () => ({ thrown: toError(failure) }) };
}
