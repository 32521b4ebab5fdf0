/** Checks of the caller's arguments, for programs without a type checker. */

import { setMaxListeners } from "node:events";
import { inspect } from "node:util";
import { isDate } from "node:util/types";
import { MAX_DURATION_MS } from "./core/protocol.js";

const TUBE_NAME = /^(?!-)[A-Za-z0-9\-+/;.$_()]{1,200}$/;
const STEP_NAME = /^\P{Surrogate}{1,200}$/u;

export function invalid(name: string, expected: string, value: unknown): TypeError {
  const shown = inspect(value, { depth: 0, maxStringLength: 60 });
  return new TypeError(`${name} must be ${expected}, not ${shown}`);
}

/** Return an object with named values. A collection such as a Map would seem to be empty. */
export function record<T extends object>(name: string, value: T, expected = "a plain object"): T {
  if (typeof value === "object" && value && !(Symbol.iterator in value)) return value;
  throw invalid(name, expected, value);
}

/** Reject a misspelled option, which would otherwise have no effect. */
export function checkOptions(options: object, known: readonly string[]): void {
  const unknown = Object.keys(record("options", options)).find((name) => !known.includes(name));
  if (unknown) throw new TypeError(`unknown option ${unknown}; expected ${known.join(", ")}`);
}

export function checkMethods(name: string, value: object, methods: readonly string[]): void {
  const missing = methods.find(
    (method) => typeof Reflect.get(Object(value), method) !== "function",
  );
  if (missing) throw invalid(name, `an object with a method ${missing}`, value);
}

/** Accept any implementation of `AbortSignal`, and let any number of calls share it. */
export function checkSignal(signal: AbortSignal): void {
  const methods = [signal.addEventListener, signal.removeEventListener];
  if (typeof signal.aborted !== "boolean" || methods.some((each) => typeof each !== "function")) {
    throw invalid("signal", "an AbortSignal", signal);
  }
  try {
    setMaxListeners(0, signal);
  } catch {
    // Only the signals of Node.js itself have this limit. It rejects all others.
  }
}

export function tubeName(name: string): string {
  if (typeof name === "string" && TUBE_NAME.test(name)) return name;
  throw invalid("a tube name", "1 to 200 characters from A-Z a-z 0-9 - + / ; . $ _ ( )", name);
}

/** A tube name with at most one `*`. */
export function tubePattern(pattern: string): string {
  tubeName(typeof pattern === "string" ? pattern.replace("*", "x") : pattern);
  return pattern;
}

export function text(name: string, value: string): string {
  if (typeof value === "string") return value;
  throw invalid(name, "a string", value);
}

/** Return a key. Unlike other text, it is not repaired, because two keys could become equal. */
export function key(name: string, value: string): string {
  if (text(name, value) && !/\p{Surrogate}/u.test(value)) return value;
  throw invalid(name, "valid Unicode text that is not empty", value);
}

/** Return the name of a step, a wait or a child. */
export function stepName(name: string): string {
  if (typeof name === "string" && STEP_NAME.test(name)) return name;
  throw invalid("the name", "a string of 1 to 200 characters", name);
}

export function integer(name: string, value: number, min: number, max: number): number {
  if (Number.isInteger(value) && value >= min && value <= max) return value;
  throw invalid(name, `an integer from ${min} to ${max}`, value);
}

export function choice<T>(choices: readonly T[], name: string, value: T): T {
  if (choices.includes(value)) return value;
  throw invalid(name, choices.map((each) => JSON.stringify(each)).join(" or "), value);
}

/** Return a copy, because the caller may change its Date before the request is sent. */
export function date(name: string, value: Date): Date {
  if (isDate(value) && !Number.isNaN(+value)) return new Date(+value);
  throw invalid(name, "a valid Date", value);
}

export function headers(value: Readonly<Record<string, string>>): [string, string][] {
  return Object.entries(record("headers", value)).map(([name, each]) => [name, text(name, each)]);
}

export function jobId(id: number): number {
  return integer("a job ID", id, 0, Number.MAX_SAFE_INTEGER);
}

/** Return a duration in whole milliseconds. */
export function duration(name: string, value: number, min = 0): number {
  if (typeof value === "number" && value >= min && value <= MAX_DURATION_MS) {
    return Math.ceil(value);
  }
  throw invalid(name, `a number of milliseconds, ${min} or greater`, value);
}

/** Return a delay in whole milliseconds. One that was computed from a past time counts as 0. */
export function delay(value: number, name = "delayMs"): number {
  return duration(name, typeof value === "number" ? Math.max(0, value) : value);
}

/** Return an optional limit in whole milliseconds, or 0 for none. */
export function limit(name: string, value: number | undefined): number {
  return value === undefined ? 0 : duration(name, value, 1);
}
