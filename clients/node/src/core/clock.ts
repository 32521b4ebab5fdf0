/** The interval at which the driver calls `Session.tick`. */
export const TICK_MS = 50;

/** The time in milliseconds, as the driver has last reported it. */
export class Clock {
  /**
   * The time for which the event loop has been running, without the periods in which it was
   * blocked. Timeouts use it, because a blocked process cannot read the replies that have arrived.
   */
  awake = 0;

  constructor(public now: number) {}

  advanceTo(now: number): void {
    this.awake += Math.min(now - this.now, 2 * TICK_MS);
    this.now = now;
  }
}
