/** One try of a step: the call of its function, and the checkpoints before and after it. */

import * as protocol from "../core/protocol.js";
import { ABORT_TIMEOUT_MS } from "../core/subscription.js";
import { TimedOut } from "../errors.js";
import { describe, describeTry, type Ending, verdictFor } from "../outcomes.js";
import { decodePolicy } from "../policies.js";
import { DeadLetter, kindOf, type Retry, type Snooze } from "../verdicts.js";
import { toName } from "./checkpoints.js";
import type { Journal } from "./journal.js";
import { hasOwnRules, type Step } from "./operations.js";
import type { Store, StoreHost } from "./store.js";
import { countTries, type Failure, findBackoffMs, type Retries } from "./tries.js";

const MAX_TIMER_MS = 2 ** 31 - 1;
const INTERRUPTED = Object.assign(
  new Error("its worker has crashed or stopped, or the job has exceeded its time limit"),
  { name: "Interrupted", stack: "" },
);

export interface StepHost extends StoreHost {
  readonly attempt: number;
  readonly isLastAttempt: boolean;
  /** A try has failed, and the step will be tried again without a failed attempt of the job. */
  tryFailed(step: string, thrown: unknown, count: number): void;
}

export class StepRunner {
  /** The last try that has failed in this attempt. */
  lastFailed: Step | undefined;
  readonly #followsFailure: boolean;

  constructor(
    private readonly host: StepHost,
    private readonly journal: Journal,
    private readonly store: Store,
  ) {
    this.#followsFailure = host.attempt > 1;
  }

  /** Try a step, and store the outcome. Rejects with an error that ends the attempt. */
  async run(step: Step): Promise<void> {
    const { next, isOpen, isPolling } = countTries(this.journal.checkpoints, step);
    const start = () => this.store.save(toName("start", step, next), protocol.EMPTY);
    if (hasOwnRules(step)) {
      // A stopping worker hands its job back without a failure, and the try then begins again.
      const hasFailed = this.#followsFailure || step.options.maxAttempts === 1;
      if (isOpen && hasFailed) return this.#countFailure(step, INTERRUPTED);
      if (!isOpen && !isPolling) await start();
    } else if (this.host.attempt > 1 && !isOpen && !isPolling) {
      await start().catch(() => {}); // it only lets the timeline name the step of a crash
    }
    this.host.signal.throwIfAborted();
    step.hasRun = true;
    const startedAt = performance.now();
    const ending = await this.#call(step);
    step.pollAt = undefined;
    // Only a job with a checkpoint cleans up, and this can be its first step.
    const isCancelled = this.host.signal.reason?.reason === "cancelled";
    if (isCancelled && !hasOwnRules(step) && !isOpen) await start();
    if ("thrown" in ending && !this.host.signal.aborted) return this.#failed(step, ending.thrown);
    if ("thrown" in ending) throw ending.thrown;
    this.host.signal.throwIfAborted(); // the step may have given up by returning
    const options = { runMs: performance.now() - startedAt, isKept: Boolean(step.options.keep) };
    await this.store.save(toName("step", step), ending.value, options);
  }

  /** Store the end of the current try. Without `delayMs`, the failure is final. */
  async saveFailure(step: Step, thrown: unknown, delayMs?: number): Promise<void> {
    [step.thrown, this.lastFailed] = [thrown, step];
    await this.#endTry(step, { ...describeTry(thrown), delay_ms: delayMs });
  }

  async #call(step: Step): Promise<Ending<Buffer>> {
    const { timeLimitMs } = step.options;
    const call = (signal?: AbortSignal) =>
      step.run(signal).then(
        (value) => ({ value }),
        (thrown) => ({ thrown }),
      );
    if (!timeLimitMs) return call();
    const limit = new AbortController();
    const { promise: abandoned, resolve: abandon } = Promise.withResolvers<undefined>();
    const expire = () => {
      limit.abort(new TimedOut(`the time limit of ${timeLimitMs / 1000} s was exceeded`));
      timer = setTimeout(() => abandon(undefined), ABORT_TIMEOUT_MS);
    };
    let timer = setTimeout(expire, Math.min(timeLimitMs, MAX_TIMER_MS));
    const ending = await Promise.race([
      call(AbortSignal.any([this.host.signal, limit.signal])),
      abandoned,
    ]);
    clearTimeout(timer);
    if (!ending) this.host.warn(`step "${step.name}" ignores its signal, and is still running`);
    return ending && !limit.signal.aborted ? ending : { thrown: limit.signal.reason };
  }

  async #failed(step: Step, thrown: unknown): Promise<void> {
    const { isOpen, failures } = countTries(this.journal.checkpoints, step);
    const verdict = verdictFor(thrown) ?? "Retry";
    const isAlone = this.journal.openCount === 1 && !hasOwnRules(step);
    if (verdict === "Bury") throw thrown;
    if (verdict === "Snooze") {
      if (isOpen || failures) await this.#endTry(step, { snoozed: true });
      step.pollAt = performance.now() + (thrown as Snooze).delayMs;
      if (isAlone && this.journal.isOpen(step)) throw thrown;
    } else if (!this.journal.isOpen(step)) {
      if (isOpen) await this.saveFailure(step, thrown); // it has lost a race
    } else if (!isAlone || failures) {
      await this.#countFailure(step, thrown);
    } else {
      this.#useJobAttempt(step, thrown);
    }
  }

  /** Count a failure as that of the job's attempt. Throws it, unless it is final. */
  #useJobAttempt(step: Step, thrown: unknown): void {
    if (verdictFor(thrown) !== "DeadLetter" && !this.host.isLastAttempt) throw thrown;
    [step.thrown, step.failure] = [thrown, describeTry(thrown)];
  }

  async #countFailure(step: Step, thrown: unknown): Promise<void> {
    const count = countTries(this.journal.checkpoints, step).failures + 1;
    const retries = await this.#findRetries(step);
    let delayMs: number | undefined;
    if (count < (retries.maxAttempts ?? Infinity) && mayRetry(step, thrown)) {
      const isChosen = kindOf(thrown) === "Retry";
      delayMs = isChosen ? (thrown as Retry).delayMs : findBackoffMs(retries, count, Math.random());
    }
    try {
      await this.saveFailure(step, thrown, delayMs);
    } catch (error) {
      if (!(error instanceof DeadLetter)) throw thrown;
      return this.#useJobAttempt(step, thrown); // the nodes are too old, or the journal is full
    }
    if (delayMs !== undefined) this.host.tryFailed(step.name, thrown, count);
  }

  async #findRetries({ options }: Step): Promise<Retries> {
    if (options.maxAttempts && options.backoff) return options;
    const fields = await this.store.send(protocol.policy(this.host.reservation.tube));
    const policy = fields ? decodePolicy(fields) : {};
    const { maxAttempts = policy.maxAttempts, backoff = policy.backoff } = options;
    return { maxAttempts, backoff };
  }

  #endTry(step: Step, end: Failure | { snoozed: true }): Promise<void> {
    const name = toName("error", step, countTries(this.journal.checkpoints, step).next);
    return this.store.save(name, Buffer.from(JSON.stringify(end)));
  }
}

function mayRetry({ options: { retryOn } }: Step, thrown: unknown): boolean {
  if (kindOf(thrown)) return kindOf(thrown) === "Retry";
  try {
    return thrown === INTERRUPTED || !retryOn || retryOn(thrown);
  } catch (error) {
    throw new DeadLetter(`retryOn has thrown ${describe(error).message}`, { cause: error });
  }
}
