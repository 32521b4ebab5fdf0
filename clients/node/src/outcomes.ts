/** The conversion of whatever a handler returns or throws. */

import { inspect } from "node:util";
import { isNativeError, isUint8Array } from "node:util/types";
import { stringify } from "./core/json.js";
import type { Change, Delivery, Failure } from "./core/protocol.js";
import * as protocol from "./core/protocol.js";
import { OverQuota, ResultGone, StepFailed, TubeFull } from "./errors.js";
import { kindOf, type Retry, type Snooze } from "./verdicts.js";

const MAX_MESSAGE_LENGTH = 1024;
const MAX_STACK_LENGTH = 4096;
const MAX_CAUSES = 4;

export type Ending<T = unknown> = { value: T } | { thrown: unknown };

/** Return the result to store, or undefined if there is none. Throws if it cannot be encoded. */
export function toResult(value: unknown): Buffer | undefined {
  if (value === undefined || value === null) return undefined;
  const isRaw = typeof value === "string" || isUint8Array(value);
  return Buffer.from(isRaw ? value : stringify(value, "result"));
}

/** Return the operation for a job whose handler has thrown, and whether it records a failure. */
export function toOutcome(
  job: Delivery,
  thrown: unknown,
  step: string,
): { change: Change; isFailure: boolean } {
  if (isStepFailed(thrown)) {
    const { stack } = describe(thrown.cause ?? thrown);
    const change = protocol.deadLetter(job, inStep(thrown.step, { message: thrown.error, stack }));
    return { change, isFailure: true };
  }
  const failure = step ? inStep(step, describe(thrown)) : describe(thrown);
  switch (verdictFor(thrown)) {
    case "Snooze":
      return { change: protocol.snooze(job, (thrown as Snooze).delayMs), isFailure: false };
    case "Retry":
      return { change: protocol.fail(job, failure, (thrown as Retry).delayMs), isFailure: true };
    case "Bury":
      return { change: protocol.bury(job, failure), isFailure: true };
    case "DeadLetter":
      return { change: protocol.deadLetter(job, failure), isFailure: true };
    default:
      return { change: protocol.fail(job, failure), isFailure: true };
  }
}

/** Return the kind of verdict that a thrown value implies. No retry would find a missing result. */
export function verdictFor(thrown: unknown): ReturnType<typeof kindOf> {
  return isNativeError(thrown) && thrown instanceof ResultGone ? "Bury" : kindOf(thrown);
}

/** The dashboard and the commands find the failed step by this prefix. */
function inStep(step: string, { message, stack }: Failure): Failure {
  return { message: shorten(`step ${JSON.stringify(step)}: ${message}`), stack };
}

/** Unlike `instanceof`, this accepts a revoked proxy. */
export function isStepFailed(thrown: unknown): thrown is StepFailed {
  return isNativeError(thrown) && thrown instanceof StepFailed;
}

export function lacksRoom(error: unknown): boolean {
  return error instanceof TubeFull || error instanceof OverQuota;
}

/** Return a thrown value as an Error. This never throws. */
export function asError(thrown: unknown): Error {
  return isError(thrown) ? thrown : new Error(describe(thrown).message, { cause: thrown });
}

/** Describe any thrown value within the limits of the cluster. This never throws. */
export function describe(thrown: unknown): Failure {
  try {
    const stacks = [];
    const errors = [thrown].filter(isError);
    for (const error of errors) {
      if (stacks.length > MAX_CAUSES) break;
      errors.push(...[...partsOf(error), error.cause].filter(isError));
      // A long message must not displace the frames.
      const message = String(error.message);
      stacks.push(String(error.stack).replace(message, () => shorten(message)));
    }
    const stack = stacks.join("\nCaused by: ").slice(0, MAX_STACK_LENGTH);
    const parts = partsOf(thrown).map(toMessage).join("; ");
    return { message: shorten(toMessage(thrown) + (parts && ` (${parts})`)), stack };
  } catch {
    return { message: "the handler threw a value that cannot be described", stack: "" };
  }
}

/** Return the first `errors` of an AggregateError, whose own message is often empty. */
function partsOf(error: unknown): unknown[] {
  if (!(error instanceof AggregateError || (isError(error) && error.name === "AggregateError"))) {
    return [];
  }
  const { errors } = error as AggregateError;
  return Array.isArray(errors) ? errors.slice(0, MAX_CAUSES) : [];
}

function toMessage(thrown: unknown): string {
  if (isError(thrown) && kindOf(thrown) && thrown.message) return String(thrown.message);
  if (isError(thrown)) return Error.prototype.toString.call(thrown);
  return typeof thrown === "string" && thrown ? thrown : inspect(thrown);
}

/** An error from another realm is not an instance of Error, and one from axios is not native. */
export function isError(value: unknown): value is Error {
  try {
    return value instanceof Error || value instanceof DOMException || isNativeError(value);
  } catch {
    return false; // a revoked proxy
  }
}

function shorten(message: string): string {
  return message.slice(0, MAX_MESSAGE_LENGTH);
}
