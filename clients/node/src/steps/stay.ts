/**
 * A short wait in the worker, which spares a job with many checkpoints the replay of all of them.
 *
 * The deadline of the wait is stored as for a suspension, and the job is suspended as soon as the
 * cluster advises it.
 */

import * as protocol from "../core/protocol.js";
import { RaftdError } from "../errors.js";
import type { Journal } from "./journal.js";
import type { Store, StoreHost } from "./store.js";

/** Fewer checkpoints are replayed in about the time that a suspension needs anyway. */
const MIN_CHECKPOINTS = 100;
const MAX_WAIT_MS = 1000;
/** The age at which an attempt no longer stays, so that it frees its locks and its memory. */
const MAX_ATTEMPT_MS = 60_000;
/** The time for which the cluster's permission lasts. */
const PERMISSION_MS = 100;
/** Only a suspension reports a failed try, and learns of the end of a child. */
const WAITS = new Set(["sleep", "signal", "mailbox"]);

export class Stay {
  /** The time at which the permission needs `renew`. It is `Infinity` until that has ended. */
  renewAt = -Infinity;
  #endAt = performance.now() + MAX_ATTEMPT_MS;

  constructor(
    private readonly host: StoreHost,
    private readonly journal: Journal,
    private readonly store: Store,
  ) {}

  /** Return whether the attempt can continue, instead of a suspension of `delayMs`. */
  isPossible(delayMs: number): boolean {
    return (
      delayMs <= MAX_WAIT_MS &&
      this.journal.checkpoints.stored.length >= MIN_CHECKPOINTS &&
      performance.now() < this.#endAt &&
      [...this.journal.operations].every(({ kind }) => WAITS.has(kind))
    );
  }

  /** Ask the cluster for permission, and read the signals that have arrived. */
  async renew(): Promise<void> {
    this.renewAt = Infinity;
    const reply = await this.host.send(protocol.askToStay(this.host.reservation));
    if (reply instanceof RaftdError || !reply.mayStay) this.#endAt = -Infinity;
    else if (reply.count > this.journal.checkpoints.stored.length) await this.store.load();
    this.renewAt = performance.now() + PERMISSION_MS;
  }
}
