import * as check from "./arguments.js";
import { MAX_DURATION_MS } from "./core/protocol.js";

/** Unlike a class, this symbol is the same in all copies of the package. */
const KIND = Symbol.for("raftd.verdict");
type Kind = "Retry" | "Snooze" | "Bury" | "DeadLetter";

/** An error that a handler throws to decide what happens to its job. */
export abstract class Verdict extends Error {
  override get name(): string {
    return this.constructor.name;
  }
}

/** A failed attempt. The job runs again after `delayMs`, instead of after the tube's backoff. */
export class Retry extends Verdict {
  readonly delayMs: number;

  constructor(message: string, options: ErrorOptions & { delayMs: number }) {
    super(message, options);
    this.delayMs = toDelayMs(options, ["delayMs", "cause"]);
  }
}

/** A request to run the job again after `delayMs`, without counting this attempt as failed. */
export class Snooze extends Verdict {
  readonly delayMs: number;

  constructor(options: { delayMs: number }) {
    const delayMs = toDelayMs(options, ["delayMs"]);
    super(`run again in ${delayMs} ms`);
    this.delayMs = delayMs;
  }
}

/** A permanent failure. The job stays buried until it is kicked or deleted. */
export class Bury extends Verdict {}

/** A permanent failure. The job moves to the dead letter tube, or is buried if there is none. */
export class DeadLetter extends Verdict {}

for (const [value, type] of Object.entries({ Retry, Snooze, Bury, DeadLetter })) {
  Object.defineProperty(type.prototype, KIND, { value });
}

/** Return the kind of a verdict, or undefined for any other value. */
export function kindOf(value: unknown): Kind | undefined {
  return Error.isError(value) ? Reflect.get(value, KIND) : undefined;
}

function toDelayMs(options: { delayMs: number }, known: readonly string[]): number {
  check.checkOptions(options, known);
  return check.delay(options.delayMs === Infinity ? MAX_DURATION_MS : options.delayMs);
}
