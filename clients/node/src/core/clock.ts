/** The interval at which the driver calls `Session.tick`. */
export const TICK_MS = 50;

/** The time in milliseconds, as the driver has last reported it. */
export class Clock {
  /**
   * The time for which the event loop has been running, without the periods in which it was
   * blocked. Timeouts use it, because a blocked process cannot read the replies that have arrived.
   */
  awake = 0;
  /** The total time in blocks, before the next and before the last poll of the sockets. */
  #blockedBeforeNextPoll = 0;
  #blockedBeforeLastPoll = 0;
  #blockedMs = 0;

  constructor(public now: number) {}

  advanceTo(now: number): void {
    const awakeMs = Math.min(now - this.now, 2 * TICK_MS);
    this.awake += awakeMs;
    this.#blockedMs += now - this.now - awakeMs;
    this.now = now;
  }

  /** The time for which blocks may have delayed the data that is being read. */
  get unreadMs(): number {
    return this.#blockedMs - this.#blockedBeforeLastPoll;
  }

  /** The event loop is about to read the data that has arrived so far. */
  pollStarted(): void {
    this.#blockedBeforeNextPoll = this.#blockedMs;
  }

  /** The event loop has read the sockets. Data that arrived during that phase can be unread. */
  pollEnded(): void {
    this.#blockedBeforeLastPoll = this.#blockedBeforeNextPoll;
    this.pollStarted();
  }
}
