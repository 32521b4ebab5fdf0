/** The conversion of whatever a handler returns or throws. */

import { inspect } from "node:util";
import { isUint8Array } from "node:util/types";
import { stringify } from "./core/json.js";
import type { Change, Delivery, Failure } from "./core/protocol.js";
import * as protocol from "./core/protocol.js";
import { Cancelled, OverQuota, ResultGone, StepFailed, TubeFull } from "./errors.js";
import { kindOf, type Retry, type Snooze } from "./verdicts.js";

const MAX_MESSAGE_LENGTH = 1024;
const MAX_STACK_LENGTH = 4096;
const MAX_CAUSES = 4;

/** The errors behind final failures. As a `cause`, they would differ between attempts. */
const origins = new WeakMap<Error, unknown>();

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
  const final = findStepFailed(thrown);
  if (final) {
    const { stack } = describe(origins.get(final) ?? final);
    const change = protocol.deadLetter(job, inStep(final.step, { message: final.error, stack }));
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
  return Error.isError(thrown) && thrown instanceof ResultGone ? "Bury" : kindOf(thrown);
}

/** The dashboard and the commands find the failed step by this prefix. */
export function inStep(step: string, { message, stack }: Failure): Failure {
  return { message: shorten(`step ${JSON.stringify(step)}: ${message}`), stack };
}

/** Record the error whose stack explains `failure`, and return the failure. */
export function withOrigin(failure: StepFailed, thrown: unknown): StepFailed {
  origins.set(failure, thrown);
  return failure;
}

/** Return the `StepFailed` that was thrown, directly or by `Promise.any`. */
export function findStepFailed(thrown: unknown): StepFailed | undefined {
  return listReasons(thrown).find((each) => each instanceof StepFailed);
}

export function isCancelled(thrown: unknown): boolean {
  return listReasons(thrown).some((each) => each instanceof Cancelled);
}

/** Unlike `instanceof`, this accepts a revoked proxy. */
function listReasons(thrown: unknown): Error[] {
  if (!Error.isError(thrown)) return [];
  const isAggregate = thrown instanceof AggregateError && Array.isArray(thrown.errors);
  return isAggregate ? (thrown as AggregateError).errors.filter(Error.isError) : [thrown];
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
      errors.push(...[...partsOf(error), error.cause ?? origins.get(error)].filter(isError));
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

/** Return the text of a step's error, and the name of its class. */
export function describeTry(thrown: unknown): { error: string; kind: string } {
  let kind = "";
  // A subclass of Error need not set its name, and a DOMException has only its name.
  if (isError(thrown)) kind = thrown.name === "Error" ? thrown.constructor?.name : thrown.name;
  return { error: describe(thrown).message, kind: String(kind) };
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
    return value instanceof Error || Error.isError(value);
  } catch {
    return false; // a revoked proxy
  }
}

function shorten(message: string): string {
  return message.slice(0, MAX_MESSAGE_LENGTH);
}
