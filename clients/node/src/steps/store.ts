/** The requests with which an attempt reads and writes the checkpoints of its job. */

import { setTimeout as sleep } from "node:timers/promises";
import type { Delivery, Put, Request } from "../core/protocol.js";
import * as protocol from "../core/protocol.js";
import { OutcomeUnknown, RaftdError, Refused, TooLarge, Unreachable } from "../errors.js";
import { lacksRoom } from "../outcomes.js";
import { DeadLetter } from "../verdicts.js";
import type { Journal } from "./journal.js";

const FIRST_RETRY_MS = 50;
const MAX_RETRY_MS = 500;

export interface StoreHost {
  readonly reservation: Delivery;
  readonly signal: AbortSignal;
  send<T>(request: Request<T>): Promise<T | RaftdError>;
  attemptsReset(isLastAttempt: boolean): void;
  warn(problem: string): void;
}

export class Store {
  /** Whether this attempt has stored a checkpoint. */
  hasAdvanced = false;
  /** Whether the job must be postponed instead of starting a step or a child. */
  mustPause: boolean;
  /** The running read, and the one that follows it. */
  #loading: Promise<void> | undefined;
  #nextLoad: Promise<void> | undefined;

  constructor(
    private readonly host: StoreHost,
    private readonly journal: Journal,
  ) {
    this.mustPause = host.reservation.mustPause;
  }

  /** Read all checkpoints that were stored before this call. */
  load(): Promise<void> {
    if (this.#loading) {
      this.#nextLoad ??= this.#loading.then(() => {
        this.#nextLoad = undefined;
        return this.load();
      });
      return this.#nextLoad;
    }
    this.#loading = this.#readRest().finally(() => {
      this.#loading = undefined;
    });
    return this.#loading;
  }

  async #readRest(): Promise<void> {
    for (let after: number | null = this.journal.checkpoints.stored.length; after !== null;) {
      const request = protocol.checkpoints(this.host.reservation.id, after, false);
      const [page, next] = await this.send(request);
      for (const { name, ageMs, body } of page) {
        this.journal.stored(after++, name, body, performance.now() - ageMs);
      }
      after = next;
    }
  }

  /** Write a checkpoint. Afterwards, the journal has it, or the value that came first. */
  async save(name: string, value: Buffer | Put, { runMs = 0, isKept = false } = {}): Promise<void> {
    const { unreached, inherited } = this.journal;
    // A job with random names would otherwise have new attempts forever.
    const resetsAttempts = !(/^(start|cleanup)/.test(name) || unreached.size || inherited.size);
    const options = { resetsAttempts, runMs, isKept };
    const request = protocol.checkpoint(this.host.reservation, name, value, options);
    const reply = await this.send(request, Buffer.isBuffer(value)).catch((error) => {
      // No attempt could store the value.
      if (error instanceof TooLarge) throw new DeadLetter(explainSize(name, value));
      throw error.constructor === Refused ? new DeadLetter(error.message) : error;
    });
    this.mustPause = reply.mustPause;
    if (reply.isStored) this.hasAdvanced = true;
    if (reply.isStored && resetsAttempts) this.host.attemptsReset(reply.isLastAttempt);
    const body = Buffer.isBuffer(value) ? value : Buffer.from(`${reply.child}`);
    const position = reply.isStored ? reply.count - 1 : -1;
    if (!this.journal.stored(position, name, body, performance.now())) await this.load();
  }

  /** Repeat a request for as long as the job is reserved, so that no step has run in vain. */
  async send<T>(request: Request<T>, waitsForRoom = true): Promise<T> {
    for (let delayMs = FIRST_RETRY_MS; ; delayMs = Math.min(2 * delayMs, MAX_RETRY_MS)) {
      const reply = await this.host.send(request);
      if (!(reply instanceof RaftdError)) return reply;
      this.host.signal.throwIfAborted();
      const isOutage = reply instanceof OutcomeUnknown || reply instanceof Unreachable;
      if (!isOutage && !(waitsForRoom && lacksRoom(reply))) throw reply;
      if (delayMs === FIRST_RETRY_MS) this.host.warn(`waiting for the cluster: ${reply.message}`);
      await sleep(delayMs);
    }
  }
}

function explainSize(name: string, value: Buffer | Put): string {
  const { length } = Buffer.isBuffer(value) ? value : (value.jobs[0] as protocol.NewJob)[3];
  if (name.startsWith("result")) {
    return (
      "the results of the children exceed the limit of 16 MiB for the job's checkpoints; " +
      "let the children store large data elsewhere"
    );
  }
  return (
    `the value of ${length.toLocaleString("en")} bytes is too large for max_job_size, or the ` +
    "job's checkpoints have reached their limit of 16 MiB; store large data elsewhere, and " +
    "continue a long loop in a new job"
  );
}
