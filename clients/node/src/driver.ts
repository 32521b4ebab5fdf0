/**
 * The client's place in the event loop, which handlers may block.
 *
 * The client acts in a *turn*, an immediate that first sends and then calls handlers. Turns are
 * also the only reliable time to send: TLS holds a write until the previous one has completed,
 * which happens just before the immediates run.
 *
 * The cluster limits the workers of a session, so a client can have several sessions. They share
 * their turns, because a handler of one session blocks them all.
 */

import { performance } from "node:perf_hooks";
import timers from "node:timers";
import { Clock, TICK_MS } from "./core/clock.js";
import { Session, takeJob } from "./core/session.js";
import { Sockets } from "./sockets.js";
import type { ClusterUrl } from "./url.js";

// Fake timers in an application's tests would drop a scheduled turn.
const { clearInterval, setImmediate, setInterval } = timers;
const { nextTick } = process;
/** Bun does not sleep while an immediate is scheduled, even if it has no reference. */
const CAN_KEEP_TURN = !process.versions.bun;

export class Driver {
  /** The session for all calls, and for the first workers. */
  readonly session: Session;
  /** All sessions, in the order in which they may start jobs. */
  readonly sessions: Session[] = [];
  readonly #sockets: Sockets[] = [];
  readonly #clock = new Clock(performance.now());
  #timer: NodeJS.Timeout | undefined;
  #nextTurn: NodeJS.Immediate | undefined;
  /** Whether anything has happened since the last turn. */
  #isAwake = false;
  #holds = 0;
  #sentAt = 0;

  constructor(
    private readonly url: ClusterUrl,
    private readonly name: string,
  ) {
    this.session = this.#addSession();
  }

  /** Return a session that has room for a worker with this number of tubes. */
  findSession(tubeCount: number): Session {
    return this.sessions.find((session) => session.hasRoomFor(tubeCount)) ?? this.#addSession();
  }

  /** Keep the process alive, and reconnect if necessary, until the returned function is called. */
  hold(): () => void {
    this.#timer ??= setInterval(() => this.#tick(), TICK_MS);
    if (this.#holds++ === 0) this.#timer.ref();
    return () => {
      if (--this.#holds === 0) this.#timer?.unref();
    };
  }

  close(): void {
    clearInterval(this.#timer);
    for (const sockets of this.#sockets) sockets.close();
  }

  #addSession(): Session {
    const session = new Session(this.url.addresses, this.#clock, Math.random, () => this.#wake());
    session.link.nodes.discovers = this.url.discovers;
    this.sessions.push(session);
    this.#sockets.push(new Sockets(session, this.url, this.name, (event) => this.#handle(event)));
    return session;
  }

  /** Pass an event to the core. */
  #handle(event: () => void): void {
    this.#clock.advanceTo(performance.now());
    event();
    for (const sockets of this.#sockets) sockets.dropClosed();
    this.#wake();
  }

  #tick(): void {
    for (const sockets of this.#sockets) this.#handle(() => sockets.tick());
    this.#send(); // after a block, the next one can begin before the turn
    this.#clock.pollStarted();
  }

  /** Ask for a turn, which sends everything that has accumulated by then with one write. */
  #wake(): void {
    this.#isAwake = true;
    this.#nextTurn ??= setImmediate(() => this.#turn());
    this.#nextTurn.ref();
  }

  #turn(): void {
    // A worker always has a turn scheduled, so that it precedes the immediate of any handler that
    // yields. Without a reference, it does not keep the event loop spinning.
    const keepsTurn = CAN_KEEP_TURN && this.sessions.some(({ listeners }) => listeners.size);
    this.#nextTurn = keepsTurn ? setImmediate(() => this.#turn()).unref() : undefined;
    this.#clock.advanceTo(performance.now());
    this.#clock.pollEnded();
    if (!this.#isAwake && this.#clock.now < this.#sentAt + TICK_MS) return;

    this.#isAwake = false;
    const start = takeJob(this.sessions, true);
    this.#send();
    if (this.#holds) for (const sockets of this.#sockets) sockets.dial();
    if (start) this.#startJobs(start);
  }

  #send(): void {
    for (const sockets of this.#sockets) sockets.send();
    this.#sentAt = this.#clock.now;
  }

  /** Start a job, and then further jobs until the turn is used up or an outcome must be sent. */
  #startJobs(start: () => void): void {
    this.#wake();
    start();
    afterMicrotasks(() => {
      this.#clock.advanceTo(performance.now());
      const next = this.#clock.now < this.#sentAt + TICK_MS && takeJob(this.sessions, false);
      if (next) this.#startJobs(next);
    });
  }
}

/** Call `callback` when the code that has just run has reached an `await` that really waits. */
function afterMicrotasks(callback: () => void): void {
  void Promise.resolve().then(() => nextTick(callback));
}
