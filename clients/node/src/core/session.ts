/**
 * A session: requests that outlive connections, and take effect at most once.
 *
 * Each operation has an increasing ID, and the cluster stores its reply until the client confirms
 * it. On a new connection, the node's hello names the last applied ID. The session repeats the
 * operations up to that ID to fetch their replies. The later ones can no longer be applied, so they
 * return to the queue. The outcome of an operation is unknown only if the session has expired.
 */

import {
  Draining,
  NotAuthorized,
  OutcomeUnknown,
  type RaftdError,
  Refused,
  TooLarge,
  Unreachable,
} from "../errors.js";
import { measureRun } from "./batching.js";
import type { Clock } from "./clock.js";
import { Link } from "./link.js";
import type { Address, Fields, NodeHello, Push, Put, Request } from "./protocol.js";
import * as protocol from "./protocol.js";

/** The longest time for which a node holds a wait. */
export const WAIT_SLICE_MS = 3000;
/** The places in flight that puts leave to other operations, and those leave to puts. */
const RESERVED_PLACES = 16;
/** No put is sent while this much is in flight, or later requests would wait in the socket. */
const MAX_PUT_BYTES = 2 << 20;
/** The cluster's limits for one session. */
const MAX_SUBSCRIPTIONS = 16;
const MAX_WATCHED_TUBES = 256;

const UPGRADE_NEEDED = "not all nodes support this operation yet; upgrade all nodes";

export type Callback<T> = (result: T | RaftdError) => void;

export interface Timeout {
  readonly ms: number;
  /** Whether it starts again with each reply to an earlier call, so that a burst can finish. */
  readonly restarts?: boolean;
}

/** A part of the client that has its own state in the session. */
export interface SessionListener {
  readonly tubeCount: number;
  readonly holdsJobs: boolean;
  /** The session has a new connection. Unless `isResumed`, the previous session has ended. */
  attached(isResumed: boolean): void;
  pushed(push: Push): void;
  /** The cluster cannot be used at present. This is reported once for each outage. */
  interrupted(error: RaftdError): void;
  tick(): void;
  /** Submit the requests that have accumulated. The session is about to send. */
  flush(): void;
  /** Whether `flush` would submit an outcome. */
  readonly hasDueOutcomes: boolean;
  /** See the function `takeJob`. */
  takeJob(willSend: boolean): (() => void) | undefined;
}

interface Call {
  readonly request: Request;
  readonly order: number;
  /** Undefined for a worker's request, which outlasts any outage. */
  readonly timeout: Timeout | undefined;
  /** The time from which the timeout counts. */
  waitsSince: number;
  /** Undefined once the call has been settled or cancelled. */
  done: Callback<unknown> | undefined;
  /** Whether the put was rejected as part of a merged put. */
  mustGoAlone?: boolean;
  /** Whether the put may have been applied in a session that has ended. */
  mayBeApplied?: boolean;
}

/** A request without a reply. It has several calls if it is a merged put. */
interface Sent {
  readonly request: Request;
  readonly calls: readonly Call[];
  isRepeat?: boolean;
  bytes?: number;
}

/** The requests of one kind, with at most `limit` in flight. Each queue is sent in order. */
class Lane {
  /** Puts can be held back, so they have their own queue. No renewal or outcome waits for them. */
  readonly queues = { others: [] as Call[], puts: [] as Call[] };
  readonly sent = new Map<number, Sent>();
  /** For each queue, the lowest `order` that was answered since the last tick. */
  answered = { others: Infinity, puts: Infinity };

  constructor(
    private readonly limit: number,
    private readonly reserved = 0,
  ) {}

  add(call: Call): void {
    const queue = this.queues[queueOf(call)];
    if (call.request.isUrgent) queue.unshift(call);
    else queue.push(call);
  }

  requeue(calls: readonly Call[]): void {
    for (const call of calls) this.add(call);
    for (const queue of Object.values(this.queues)) queue.sort((a, b) => a.order - b.order);
  }

  /** The number of requests that each queue may send, and the bytes of puts. */
  get room(): { others: number; puts: number; putBytes: number } {
    let [puts, bytes] = [0, 0];
    for (const sent of this.sent.values()) {
      if (!isPut(sent)) continue;
      puts++;
      bytes += sent.bytes ?? 0;
    }
    const [free, share] = [this.limit - this.sent.size, this.limit - this.reserved];
    return {
      others: Math.min(free, share - (this.sent.size - puts)),
      puts: Math.min(free, share - puts),
      putBytes: MAX_PUT_BYTES - bytes,
    };
  }
}

export class Session {
  readonly link: Link;
  readonly listeners = new Set<SessionListener>();

  // A node stops reading at 128 pending operations and reads, and rejects more than 1,024 waits.
  readonly #lanes = {
    operation: new Lane(96, RESERVED_PLACES),
    read: new Lane(24),
    wait: new Lane(1000),
  };
  #hello: NodeHello | undefined;
  #lastId = 0;
  #lastOrder = 0;
  /** The ID of the merged put that is in flight. */
  #mergedId = 0;
  /** The puts that the current node has rejected because it is draining. */
  #drained: { error: Draining; calls: Call[] } | undefined;
  /** The number of draining nodes that were tried since the last successful put. */
  #drainingNodes = 0;
  /** The listeners that know of the current outage. */
  #informed = new WeakSet<SessionListener>();

  /** `wake` asks the driver to call `flush` soon. */
  constructor(
    addresses: readonly Address[],
    readonly clock: Clock,
    random: () => number,
    readonly wake: () => void,
  ) {
    this.link = new Link(addresses, clock, random, {
      attached: (hello) => this.#attached(hello),
      replied: (id, reply) => this.#replied(id, reply),
      helloRefused: (error) => this.#helloRefused(error),
    });
  }

  /** The feature level of the node, or of the last one. */
  get level(): number {
    return this.#hello?.level ?? protocol.MIN_LEVEL;
  }

  /** The feature level of the cluster when the session was last attached. */
  get clusterLevel(): number {
    return this.#hello?.clusterLevel ?? protocol.MIN_LEVEL;
  }

  get isAttached(): boolean {
    return this.link.current !== undefined;
  }

  get operationsInFlight(): number {
    return this.#lanes.operation.sent.size;
  }

  /** Queue a request. `done` is called once, unless the returned function cancels the call. */
  submit<T>(request: Request<T>, done: Callback<T>, timeout?: Timeout): () => void {
    const call: Call = {
      request,
      order: request.isUrgent ? 0 : ++this.#lastOrder,
      timeout,
      waitsSince: this.clock.awake,
      done: done as Callback<unknown>,
    };
    this.#lanes[request.kind].add(call);
    this.wake();
    return () => {
      call.done = undefined;
    };
  }

  /** Return whether the cluster is sure to accept a subscription with this number of tubes. */
  hasRoomFor(tubeCount: number): boolean {
    const total = [...this.listeners].reduce((sum, each) => sum + each.tubeCount, tubeCount);
    const { size } = this.listeners;
    return size === 0 || (size < MAX_SUBSCRIPTIONS && total <= MAX_WATCHED_TUBES);
  }

  /** Return whether all renewals and outcomes have been sent or, with `willSend`, can be sent. */
  isCaughtUp(willSend: boolean): boolean {
    for (const listener of this.listeners) {
      if (willSend) listener.flush();
      else if (listener.hasDueOutcomes) return false;
    }
    const lane = this.#lanes.operation;
    return lane.queues.others.length < (willSend ? lane.room.others : 1);
  }

  // -- sending ------------------------------------------------------------------------------------

  /** Write what can be sent to the current connection. */
  flush(): void {
    for (const listener of this.listeners) listener.flush();
    this.#leaveDrainingNode();
    if (this.isAttached) {
      this.link.keepAlive();
      for (const lane of Object.values(this.#lanes)) this.#send(lane);
      this.#sendPuts(this.#lanes.operation);
    }
  }

  #send(lane: Lane): void {
    const queue = lane.queues.others;
    if (!queue.length) return;
    let [next, room] = [0, lane.room.others];
    for (let call = queue[0]; call && room > 0; call = queue[++next]) {
      if (!call.done) continue;
      this.#write(lane, ++this.#lastId, { request: call.request, calls: [call] });
      room--;
    }
    queue.splice(0, next);
  }

  #sendPuts(lane: Lane): void {
    const queue = lane.queues.puts;
    const putAt = (index: number) => {
      const call = queue[index];
      return call?.done && !call.mustGoAlone ? call.request.put : undefined;
    };
    let next = 0;
    for (let call = queue[0]; call && !this.#mustHoldPuts; call = queue[next]) {
      const calls = queue.slice(next, next + measureRun(putAt, next, queue.length));
      next += calls.length;
      if (!call.done) continue;
      const id = ++this.#lastId;
      if (calls.length > 1) this.#mergedId = id;
      this.#write(lane, id, { request: calls.length > 1 ? merge(calls) : call.request, calls });
    }
    queue.splice(0, next);
  }

  get #mustHoldPuts(): boolean {
    const { sent, room } = this.#lanes.operation;
    if (room.puts <= 0 || room.putBytes <= 0 || sent.has(this.#mergedId)) return true;
    return this.#drained !== undefined || this.link.isInDoubt || this.link.isLeaving;
  }

  #write(lane: Lane, id: number, sent: Sent): void {
    const [oldestId = id] = lane.sent.keys();
    const hello = this.#hello as NodeHello;
    if ((sent.request.level ?? 0) > hello.level) {
      lane.sent.delete(id); // a cluster with this node cannot have applied it
      for (const call of sent.calls) reject(call, new Refused(UPGRADE_NEEDED));
      return;
    }
    const body = protocol.encodeRequest(sent.request, id, oldestId, hello.level);
    if (!sent.isRepeat && body.length > hello.maxRequestBytes) {
      const error = new TooLarge(`a request of ${body.length} bytes exceeds the cluster's limit`);
      for (const call of sent.calls) reject(call, error);
      return;
    }
    sent.bytes = body.length;
    lane.sent.set(id, sent);
    this.link.current?.write(body);
  }

  // -- receiving ----------------------------------------------------------------------------------

  #replied(id: number, reply: Fields): void {
    const lane = Object.values(this.#lanes).find(({ sent }) => sent.has(id));
    const sent = lane?.sent.get(id);
    if (!lane || !sent) {
      this.#pushed(protocol.toPush(id, reply));
      return;
    }
    const error = sent.request.toError?.(reply) ?? protocol.toError(reply);
    const result = error ?? sent.request.parse(reply, id);
    lane.sent.delete(id);
    // An urgent request has overtaken the others, so its reply shows no progress of theirs.
    const [name, order] = [queueOf(sent), sent.calls[0]?.order || Infinity];
    lane.answered[name] = Math.min(lane.answered[name], order);
    if (error) {
      this.#rejected(lane, sent, error);
    } else if (sent.request.put) {
      this.#drainingNodes = 0;
      distributeIds(sent.calls, result as number[]);
    } else {
      for (const call of sent.calls) settle(call, result);
    }
  }

  #rejected(lane: Lane, { calls, isRepeat }: Sent, error: RaftdError): void {
    if (error instanceof Draining) {
      this.#drained ??= { error, calls: [] };
      this.#drained.calls.push(...calls);
      lane.requeue(calls);
    } else if (isRepeat && error instanceof protocol.TooMany) {
      lane.requeue(calls); // the previous node had rejected it, so the cluster has no reply
    } else if (calls.length > 1 && !(error instanceof OutcomeUnknown)) {
      for (const call of calls) call.mustGoAlone = true;
      lane.requeue(calls);
    } else {
      for (const call of calls) settle(call, error);
    }
  }

  #pushed(push: Push | undefined): void {
    if (push?.type === "end" && push.subscription === 0) {
      // The node is closing the connection. A request that has caused this must not be repeated.
      const { error } = push;
      if (!(error instanceof Unreachable || error instanceof NotAuthorized)) {
        this.#abandonOperations(new OutcomeUnknown(`the node reported: ${error.message}`));
      }
      this.link.close(error.message);
    } else if (push) {
      for (const listener of this.listeners) listener.pushed(push);
    }
  }

  #abandonOperations(error: RaftdError): void {
    const { sent } = this.#lanes.operation;
    const calls = [...sent.values()].flatMap(({ calls }) => calls);
    sent.clear();
    for (const call of calls) settle(call, error);
  }

  /** Move the rejected puts to another node, or fail them if all nodes have been tried. */
  #leaveDrainingNode(): void {
    if (!this.#drained || !this.isAttached) return;
    if ([...this.#lanes.operation.sent.values()].some(isPut)) return;
    const { error, calls } = this.#drained;
    this.#drained = undefined;
    if (++this.#drainingNodes < this.link.nodes.count) {
      this.link.leave(this.#drainingNodes > 1);
    } else {
      this.#drainingNodes = 0;
      for (const call of calls) reject(call, error);
    }
  }

  // -- connections and time -----------------------------------------------------------------------

  #attached(hello: NodeHello): void {
    // Another cluster at the same address can give a new session the same number.
    const isResumed = hello.session === this.#hello?.session && hello.epoch > 1;
    this.#hello = hello;
    this.#drained = undefined;
    this.#informed = new WeakSet();

    for (const lane of Object.values(this.#lanes)) {
      const unapplied: Call[] = [];
      for (const [id, sent] of lane.sent) {
        const mayBeApplied = lane === this.#lanes.operation && (!isResumed || id <= hello.lastId);
        if (!mayBeApplied || (!isResumed && sent.request.put?.idempotencyKey)) {
          for (const call of sent.calls) call.mayBeApplied ||= mayBeApplied;
          unapplied.push(...sent.calls);
          lane.sent.delete(id);
        } else if (isResumed) {
          this.#write(lane, id, { ...sent, isRepeat: true });
        }
      }
      lane.requeue(unapplied);
    }
    if (!isResumed) {
      const message = "the session ended before a reply arrived; the request may have taken effect";
      this.#abandonOperations(new OutcomeUnknown(message));
    }
    for (const listener of this.listeners) listener.attached(isResumed);
  }

  #helloRefused(error: RaftdError): void {
    for (const lane of Object.values(this.#lanes)) {
      for (const call of Object.values(lane.queues).flat()) {
        if (call.timeout) reject(call, error);
      }
    }
    this.#reportOutage(error);
  }

  #reportOutage(error: RaftdError): void {
    for (const listener of this.listeners) {
      if (!this.#informed.has(listener)) listener.interrupted(error);
      this.#informed.add(listener);
    }
  }

  /** Process timeouts. The driver calls this every `TICK_MS`. */
  tick(): void {
    const { link } = this;
    link.checkTimeout();
    if (link.hasTriedAll && this.listeners.size) {
      this.#reportOutage(new Unreachable(`no node is reachable; retrying: ${link.problem}`));
    }
    for (const lane of Object.values(this.#lanes)) this.#expire(lane);
    for (const listener of this.listeners) listener.tick();
  }

  #expire(lane: Lane): void {
    const [{ awake }, { answered }] = [this.clock, lane];
    lane.answered = { others: Infinity, puts: Infinity };
    const hasExpired = (call: Call) => {
      if (call.timeout?.restarts && answered[queueOf(call)] < call.order) call.waitsSince = awake;
      return call.done && call.timeout && call.waitsSince + call.timeout.ms <= awake;
    };
    const cause = this.isAttached ? "the node is busy or has no quorum" : this.link.problem;
    for (const name of ["others", "puts"] as const) {
      for (const call of lane.queues[name]) {
        if (hasExpired(call)) reject(call, new Unreachable(`request timed out: ${cause}`));
      }
      lane.queues[name] = lane.queues[name].filter((call) => call.done);
    }
    const TimeoutError = lane === this.#lanes.operation ? OutcomeUnknown : Unreachable;
    for (const { calls } of lane.sent.values()) {
      for (const call of calls) {
        if (hasExpired(call)) settle(call, new TimeoutError(`no reply arrived in time: ${cause}`));
      }
    }
  }
}

/**
 * Begin the attempt of a job, and return the function that calls its handler. The driver must call
 * it at once or, with `willSend`, directly after sending. The sessions and their workers take turns.
 */
export function takeJob(sessions: Session[], willSend: boolean): (() => void) | undefined {
  const attached = sessions.filter((session) => session.isAttached);
  // A handler can block or crash the process, so no renewal or outcome may be left unsent.
  if (!attached.every((session) => session.isCaughtUp(willSend))) return undefined;
  for (const session of attached) {
    for (const listener of session.listeners) {
      const start = listener.takeJob(willSend);
      if (!start) continue;
      session.listeners.delete(listener);
      session.listeners.add(listener);
      sessions.push(...sessions.splice(sessions.indexOf(session), 1));
      return start;
    }
  }
  return undefined;
}

function isPut({ request }: { request: Request }): boolean {
  return request.put !== undefined;
}

function queueOf(item: { request: Request }): "puts" | "others" {
  return isPut(item) ? "puts" : "others";
}

function merge(calls: readonly Call[]): Request {
  const puts = calls.map((call) => call.request.put as Put);
  return protocol.put({ ...(puts[0] as Put), jobs: puts.flatMap((put) => put.jobs) });
}

/** Settle each call of a put with its own IDs. Those of copies belong to the last call. */
function distributeIds(calls: readonly Call[], ids: number[]): void {
  for (const call of calls) {
    const count = call === calls.at(-1) ? ids.length : (call.request.put as Put).jobs.length;
    settle(call, ids.splice(0, count));
  }
}

function settle(call: Call, result: unknown): void {
  const { done } = call;
  call.done = undefined;
  done?.(result);
}

/** Fail a call that the current session has not applied. */
function reject(call: Call, error: RaftdError): void {
  settle(call, call.mayBeApplied ? new OutcomeUnknown(error.message, { cause: error }) : error);
}
