/**
 * The client's connections: their attempts, the handshake, and pings.
 *
 *     dialing ──answered──▶ connecting ──opened──▶ greeting ──hello, members──▶ attached
 *
 * Several connections can be dialing, which means waiting for TCP, so that an address that does not
 * answer cannot delay the others. Handshakes do not overlap, because they are expensive for a node.
 *
 * A connection can be closed in any state. To leave a node, the link keeps using it until the next
 * connection is attached. A node waits only 5 seconds for a client that has disconnected, and a
 * handshake takes several turns of an event loop that handlers may block.
 *
 * A node without a quorum still answers pings, so each ping comes with a request for the leader. A
 * node is *useful* while it answers requests and knows a leader. The link leaves after some pings
 * without a sign of that. It counts pings, because each takes both real time and a turn of the
 * event loop, whereas timeouts hardly advance in blocks.
 */

import { NotAuthorized, type RaftdError, Refused } from "../errors.js";
import type { Clock } from "./clock.js";
import { FrameReader, headerFor } from "./frames.js";
import { Nodes } from "./nodes.js";
import type { Address, Fields, NodeHello } from "./protocol.js";
import * as protocol from "./protocol.js";

/** Time for TCP, and again for TLS and for the hello. A node without a quorum does not reply. */
const CONNECT_TIMEOUT_MS = 2000;
/** Time for TLS at a learned address while others are untried. A frozen node still accepts TCP. */
const HURRIED_TIMEOUT_MS = 500;
/** Time without an answer after which the next address is dialed too, as in RFC 8305. */
const HEAD_START_MS = 250;
/** The same for a planned attempt, whose node is worth waiting for even if it is distant. */
const PLANNED_HEAD_START_MS = 1000;
/** Giving up on a slow node wastes its work, so the time for a handshake doubles up to this. */
const MAX_HELLO_TIMEOUT_MS = 16_000;
/** The same for a worker, which must not miss its 5 s to return by waiting at a failed node. */
const MAX_WORKER_HELLO_TIMEOUT_MS = 4000;
/** Time for a handshake with a password, which the node must hash. */
const PASSWORD_TIMEOUT_MS = 5000;
const PING_INTERVAL_MS = 1500;
const SILENCE_TIMEOUT_MS = 4000;
/** These pings must take longer than an election. */
const MAX_FUTILE_PINGS = 3;
/** Time without a ping after which the session may have ended unnoticed. Nodes wait for 5 s. */
const DOUBT_AFTER_MS = 4000;
const FIRST_BACKOFF_MS = 50;
const MAX_BACKOFF_MS = 2000;

// The link's own requests have negative IDs, which no request of the session uses.
const MEMBERS_ID = -1;
const PING_ID = -2;
const CHECK_ID = -3;
const LEADER_ID = -4;

const NODE_TOO_OLD =
  "the node is older than version 0.8.0: upgrade every node to 0.8.0 first, or stop all nodes " +
  "and upgrade them together (see `raftd docs versions`)";
/** This is temporary: a new cluster of 0.8.0 passes through this state. */
const CLUSTER_TOO_OLD =
  `the cluster has not reached feature level ${protocol.MIN_LEVEL} yet; all of its nodes must be ` +
  "running, with raftd 0.8.0 or later";

export interface LinkListener {
  attached(hello: NodeHello): void;
  replied(id: number, reply: Fields): void;
  /** A node in the URL has refused the credentials, or the only reachable nodes are too old. */
  helloRefused(error: RaftdError): void;
}

/** The state of one socket. */
export class Connection {
  state: "dialing" | "connecting" | "greeting" | "attached" = "dialing";
  hello: NodeHello | undefined;
  /** The node's last answer to a request for the leader, and whether another one is pending. */
  hasLeader = true;
  awaitsLeader = false;
  /** The number of pings that were sent since the node was last useful. */
  futilePings = 0;
  readonly frames = new FrameReader();
  readonly #output: Buffer[] = [];

  constructor(
    readonly address: Address,
    public timeoutAt: number,
    /** The time until which no other address is dialed. */
    readonly headStartUntil: number,
  ) {}

  served(): void {
    if (this.hasLeader) this.futilePings = 0;
  }

  write(body: Buffer): void {
    this.#output.push(headerFor(body), body);
  }

  takeOutput(): Buffer {
    return Buffer.concat(this.#output.splice(0));
  }
}

export class Link {
  /** The attached connection. */
  current: Connection | undefined;
  readonly nodes: Nodes;
  /** Whether the current connection is to be replaced. */
  isLeaving = false;
  /** Why the last connection has ended. */
  problem = "no connection has been established yet";
  /** The number of consecutive connections that did not become attached. */
  failures = 0;
  /** Whether this process was blocked for so long that the connection must prove to be alive. */
  isInDoubt = false;

  #clusterId: Buffer | undefined;
  /** The connections that are not attached yet, oldest first. */
  #pending: Connection[] = [];
  /** The addresses that the client has left in its search for a useful node. */
  #left: Address[] = [];
  /** The addresses that have failed before the client was first attached. */
  readonly #failed = new Set<string>();

  /** The time for the last handshake, and the last such time that has expired, or 0. */
  #helloTimeoutMs = 0;
  #expiredHelloMs = 0;
  #dialAt = 0;
  #pingedAt = 0;
  /** Whether a doubt has just been cleared. Another block must not hold the same puts again. */
  #isChecked = false;

  constructor(
    addresses: readonly Address[],
    private readonly clock: Clock,
    private readonly random: () => number,
    private readonly listener: LinkListener,
  ) {
    this.nodes = new Nodes(addresses, random());
  }

  /** Whether as many attempts have failed in a row as the client knows addresses. */
  get hasTriedAll(): boolean {
    return this.failures >= this.nodes.addresses.length;
  }

  get #isInHandshake(): boolean {
    return this.#pending.some(({ state }) => state !== "dialing");
  }

  /** Return whether a connection is still in use. If not, the driver must destroy its socket. */
  uses(connection: Connection): boolean {
    return connection === this.current || this.#pending.includes(connection);
  }

  /** Move to another node. With `continuesSearch`, also avoid the nodes of the previous moves. */
  leave(continuesSearch = false): void {
    if (!this.current || this.isLeaving) return;
    this.isLeaving = true;
    this.#left = [...(continuesSearch ? this.#left : []), this.current.address];
    this.nodes.planMove(this.#left);
    this.nodes.skip(this.current.address);
  }

  /** Return a connection to open, if one is needed and it is time for another attempt. */
  dial(): Connection | undefined {
    const { awake, now } = this.clock;
    if ((this.current && !this.isLeaving) || this.#isInHandshake) return undefined;
    if (now < this.#dialAt || awake < (this.#pending.at(-1)?.headStartUntil ?? 0)) return undefined;
    const headStartMs = this.nodes.planned.length ? PLANNED_HEAD_START_MS : HEAD_START_MS;
    const address = this.nodes.choose(this.#pending.map((each) => each.address));
    if (!address) return undefined;
    const connection = new Connection(address, awake + CONNECT_TIMEOUT_MS, awake + headStartMs);
    this.#pending.push(connection);
    return connection;
  }

  /** TCP has connected. The link gives up the connection if another handshake is in progress. */
  answered(connection: Connection): void {
    if (this.#isInHandshake) {
      this.#remove(connection);
      this.nodes.planned.unshift(connection.address); // a near, frozen node must not always win
      return;
    }
    const isHurried = !this.hasTriedAll && !this.nodes.isGiven(connection.address);
    connection.state = "connecting";
    connection.timeoutAt = this.clock.awake + (isHurried ? HURRIED_TIMEOUT_MS : CONNECT_TIMEOUT_MS);
  }

  #remove(connection: Connection): void {
    this.#pending = this.#pending.filter((each) => each !== connection);
  }

  opened(connection: Connection, hello: Buffer, hasPassword: boolean, hasWorkers: boolean): void {
    const minMs = hasPassword ? PASSWORD_TIMEOUT_MS : CONNECT_TIMEOUT_MS;
    const maxMs = hasWorkers ? MAX_WORKER_HELLO_TIMEOUT_MS : MAX_HELLO_TIMEOUT_MS;
    // A client that fails over first tries each node briefly.
    const isHurried = this.#clusterId !== undefined && !this.hasTriedAll;
    const slowMs = isHurried ? 0 : Math.min(2 * this.#expiredHelloMs, maxMs);
    this.#helloTimeoutMs = Math.max(minMs, slowMs);
    connection.state = "greeting";
    connection.timeoutAt = this.clock.awake + this.#helloTimeoutMs;
    connection.write(hello);
    // The hello ends the current connection, so the rest must not need another round trip.
    connection.write(protocol.encodeRequest(protocol.members, MEMBERS_ID));
  }

  close(reason: string, connection = this.current): void {
    if (!connection) return;
    this.problem = `${format(connection.address)}: ${reason}`;
    if (!this.#clusterId) this.#failed.add(format(connection.address));
    if (connection === this.current) {
      this.current = undefined;
    } else {
      // Sessions expire seconds after an outage, and the nodes that are tried first can be down.
      const maxMs = MAX_BACKOFF_MS / this.nodes.addresses.length;
      const backoffMs = Math.min(FIRST_BACKOFF_MS * 2 ** this.failures++, maxMs);
      this.#dialAt = this.clock.now + backoffMs * (1 - this.random() / 2);
      this.#remove(connection);
    }
  }

  received(connection: Connection, chunk: Buffer): void {
    if (connection === this.current) connection.timeoutAt = this.clock.awake + SILENCE_TIMEOUT_MS;
    try {
      const bodies = connection.frames.push(chunk);
      if (!bodies.length) connection.served(); // a large reply is arriving
      for (const body of bodies) {
        if (!this.uses(connection)) return; // an earlier frame has closed it
        if (!connection.hello) this.#helloReceived(connection, protocol.decodeHello(body));
        else this.#replyReceived(connection, protocol.decodeReply(body));
      }
    } catch (error) {
      // A node at a learned address may belong to another cluster, with other users.
      if (error instanceof NotAuthorized && this.nodes.isGiven(connection.address)) {
        this.listener.helloRefused(error);
      }
      this.close((error as Error).message, connection);
    }
  }

  /** Throw unless the node and its cluster have reached `MIN_LEVEL`. */
  #helloReceived(connection: Connection, hello: NodeHello): void {
    const where = format(connection.address);
    if (hello.level < protocol.MIN_LEVEL) {
      const others = this.nodes.addresses.map(format).filter((address) => address !== where);
      if (!this.#clusterId && others.every((address) => this.#failed.has(address))) {
        this.listener.helloRefused(new Refused(`${where}: ${NODE_TOO_OLD}`));
      }
      throw new Error(NODE_TOO_OLD);
    }
    if (hello.clusterLevel < protocol.MIN_LEVEL) throw new Error(CLUSTER_TOO_OLD);
    connection.hello = hello;
  }

  #replyReceived(connection: Connection, { id, reply }: { id: number; reply: Fields }): void {
    if (connection !== this.current) {
      const error = protocol.toError(reply);
      if (error) throw error;
      if (id === MEMBERS_ID) this.#attach(connection, protocol.members.parse(reply, id));
    } else if (id === CHECK_ID) {
      this.isInDoubt = false;
      this.#isChecked = true;
    } else if (id === LEADER_ID) {
      connection.hasLeader = protocol.hasLeader.parse(reply, id);
      connection.awaitsLeader = false;
      connection.served();
    } else if (id !== PING_ID) {
      connection.served();
      this.listener.replied(id, reply);
    }
  }

  #attach(connection: Connection, members: { clusterId: Buffer; addresses: Address[] }): void {
    if (!this.nodes.isGiven(connection.address) && !this.#clusterId?.equals(members.clusterId)) {
      throw new Error("the node belongs to another cluster");
    }
    connection.state = "attached";
    connection.timeoutAt = this.clock.awake + SILENCE_TIMEOUT_MS;
    [this.current, this.#pending] = [connection, []];
    this.#clusterId = members.clusterId;
    this.nodes.attached(
      connection.address,
      (connection.hello as NodeHello).node,
      members.addresses,
    );
    this.isLeaving = false;
    this.isInDoubt = false;
    this.failures = 0;
    this.#expiredHelloMs = 0;
    this.#pingedAt = this.clock.now;
    this.listener.attached(connection.hello as NodeHello);
  }

  /** Close a connection whose node does not respond. */
  checkTimeout(): void {
    const reasons = {
      dialing: "timed out connecting",
      connecting: "timed out connecting",
      greeting: "handshake timed out: the node has no quorum, or this is not its client port",
      attached: "the node has stopped responding",
    };
    for (const each of [this.current, ...this.#pending]) {
      if (!each || this.clock.awake < each.timeoutAt) continue;
      if (each.state === "greeting") this.#expiredHelloMs = this.#helloTimeoutMs;
      // A frozen node would accept the next connection, and waste seconds.
      if (each.state === "attached") this.nodes.skip(each.address);
      const [dialAt, problem] = [this.#dialAt, this.problem];
      this.close(reasons[each.state], each);
      if (each.state !== "dialing") continue;
      // An address that does not answer must not delay the others, or hide the URL's problem.
      this.#dialAt = dialAt;
      if (!this.nodes.isGiven(each.address)) this.problem = problem;
    }
  }

  /** Send a ping if one is due. After a block, only the reply to a new ping restores trust. */
  keepAlive(): void {
    const { now } = this.clock;
    const needsCheck = !this.#isChecked && now > this.#pingedAt + DOUBT_AFTER_MS;
    this.#isChecked = false;
    if (!this.current || now < this.#pingedAt + PING_INTERVAL_MS) return;
    if (this.current.futilePings++ >= MAX_FUTILE_PINGS) this.leave();
    this.current.write(protocol.encodeRequest(protocol.ping, needsCheck ? CHECK_ID : PING_ID));
    if (!this.current.awaitsLeader) {
      this.current.write(protocol.encodeRequest(protocol.hasLeader, LEADER_ID));
    }
    this.current.awaitsLeader = true;
    this.isInDoubt ||= needsCheck;
    this.#pingedAt = now;
  }
}

function format({ host, port }: Address): string {
  return `${host}:${port}`;
}
