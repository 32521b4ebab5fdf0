/** The base class of the client's errors. The class shows whether a request has taken effect. */
export class RaftdError extends Error {
  override get name(): string {
    return this.constructor.name;
  }
}

/** No node was reachable in time. The request did not take effect. */
export class Unreachable extends RaftdError {}

/** The request was sent, but no reply arrived. It may have taken effect, or may do so later. */
export class OutcomeUnknown extends RaftdError {}

/** A job has not ended within the timeout of `wait`, or a step has exceeded its time limit. */
export class TimedOut extends RaftdError {}

/** The cluster rejected the request, which did not take effect. */
export class Refused extends RaftdError {}

/** The job or tube does not exist. */
export class NotFound extends Refused {}

/**
 * A result is missing, or the results of a parent's children are incomplete. The message states the
 * cause. If a handler does not catch this, its job is buried.
 */
export class ResultGone extends NotFound {}

/** A job or its result exceeds the cluster's size limit. */
export class TooLarge extends Refused {}

/** The tube is full or, with a subclass, the memory or the disk. Try again later. */
export class TubeFull extends Refused {}

/** A node has no memory for the request. */
export class MemoryFull extends TubeFull {}

/** Too few nodes have free disk space. */
export class DiskFull extends TubeFull {}

/** The user's quota is exhausted. Try again later. */
export class OverQuota extends Refused {}

/** All known nodes are draining, and reject new jobs. Try again later. */
export class Draining extends Refused {}

/** Authentication failed, or the user lacks a right. */
export class NotAuthorized extends Refused {}

/** The idempotency key was already used for a different put. */
export class KeyReused extends Refused {}

/** The reservation ended before the outcome of its job was recorded. The job may run again. */
export class LostReservation extends RaftdError {}

/** A step has failed for good. A handler can catch this; otherwise, the job is dead. */
export class StepFailed extends RaftdError {
  /** `error` is the text of the step's last error, and `kind` is the name of that error's class. */
  constructor(
    readonly step: string,
    readonly error: string,
    readonly kind = "",
  ) {
    super(`step ${JSON.stringify(step)}: ${error}`);
  }
}

/** The job was cancelled. From now on, only the calls inside `Job.cleanUp` succeed. */
export class Cancelled extends RaftdError {
  constructor() {
    super("the job was cancelled; only steps inside job.cleanUp() can still run");
  }
}

/** The attempt has ended before a step or a child has succeeded. Catching has no effect. */
export class Halted extends RaftdError {
  constructor() {
    super("the attempt has ended, for example because a step has failed and will be retried");
  }
}

/** The child with the name `child` has ended without success. `error` is its last error, or "". */
export class ChildFailed extends RaftdError {
  constructor(
    readonly child: string,
    readonly id: number,
    readonly outcome: "dead" | "cancelled" | "expired" | "removed",
    readonly error: string,
  ) {
    super(`the child "${child}", job ${id}, has ended as ${outcome}${error && `: ${error}`}`);
  }
}

const ABORT_MESSAGES = {
  cancelled: "the job was cancelled",
  timeLimit: "the job has exceeded its time limit",
  lost: "the reservation has ended; another worker may have the job",
  stopped: "the worker is stopping",
};

export type AbortReason = keyof typeof ABORT_MESSAGES;

/** The `reason` of `job.signal`. */
export class JobAborted extends RaftdError {
  constructor(readonly reason: AbortReason) {
    super(ABORT_MESSAGES[reason]);
  }
}
