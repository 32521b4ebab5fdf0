/**
 * One connection at a time: the choice of a node, the handshake, and pings.
 *
 *     closed ──dial──▶ connecting ──opened──▶ greeting ──hello, members──▶ attached
 *
 * Any state returns to `closed`, after which the driver must destroy its socket.
 */

import { NotAuthorized, type RaftdError } from "../errors.js";
import type { Clock } from "./clock.js";
import { FrameReader, headerFor } from "./frames.js";
import type { Address, Fields, NodeHello } from "./protocol.js";
import * as protocol from "./protocol.js";

/** Time to open the socket, and again for the handshake. A node without a quorum does not reply. */
const CONNECT_TIMEOUT_MS = 2000;
/** The same at a learned address while others are untried: DNS can have a replaced pod's. */
const HURRIED_TIMEOUT_MS = 500;
/** Time for a handshake with a password, which the node must hash. */
const PASSWORD_TIMEOUT_MS = 5000;
const PING_INTERVAL_MS = 1500;
const SILENCE_TIMEOUT_MS = 4000;
/** Time without a ping after which the session may have ended unnoticed. Nodes wait for 5 s. */
const DOUBT_AFTER_MS = 4000;
const FIRST_BACKOFF_MS = 50;
const MAX_BACKOFF_MS = 2000;

// The link's own requests have negative IDs, which no request of the session uses.
const MEMBERS_ID = -1;
const PING_ID = -2;
const CHECK_ID = -3;

export interface LinkListener {
  attached(hello: NodeHello): void;
  replied(id: number, reply: Fields): void;
  /** A node in the URL has refused the credentials. */
  loginRefused(error: RaftdError): void;
}

export class Link {
  state: "closed" | "connecting" | "greeting" | "attached" = "closed";
  /** Why the last connection has ended. */
  problem = "no connection has been established yet";
  /** The number of consecutive connections that did not become attached. */
  failures = 0;
  /** Whether this process was blocked for so long that the connection must prove to be alive. */
  isInDoubt = false;

  readonly #given: readonly Address[];
  #learned: readonly Address[] = [];
  #clusterId: Buffer | undefined;
  #turn: number;
  #address: Address | undefined;
  /** The node to return to if the attempt to leave it fails. */
  #fallback: Address | undefined;

  #dialAt = 0;
  #timeoutAt = 0;
  #pingedAt = 0;
  #checkedAt = 0;
  #hello: NodeHello | undefined;
  #frames = new FrameReader();
  #output: Buffer[] = [];

  constructor(
    addresses: readonly Address[],
    private readonly clock: Clock,
    private readonly random: () => number,
    private readonly listener: LinkListener,
  ) {
    this.#given = addresses;
    this.#turn = Math.floor(random() * addresses.length);
  }

  get addressCount(): number {
    return this.#given.length + this.#learned.length;
  }

  /** Return the address to connect to, if it is time for another attempt. */
  dial(): Address | undefined {
    if (this.state !== "closed" || this.clock.now < this.#dialAt) return undefined;
    if (this.#fallback && this.failures) {
      [this.#address, this.#fallback] = [this.#fallback, undefined];
    } else {
      this.#address = [...this.#given, ...this.#learned][this.#turn++ % this.addressCount];
    }
    this.state = "connecting";
    const isHurried =
      this.failures < this.addressCount && this.#learned.some((each) => each === this.#address);
    this.#timeoutAt = this.clock.awake + (isHurried ? HURRIED_TIMEOUT_MS : CONNECT_TIMEOUT_MS);
    return this.#address;
  }

  opened(hello: Buffer, hasPassword: boolean): void {
    this.state = "greeting";
    this.#timeoutAt = this.clock.awake + (hasPassword ? PASSWORD_TIMEOUT_MS : CONNECT_TIMEOUT_MS);
    this.write(hello);
  }

  close(reason: string): void {
    if (this.state === "closed") return;
    this.problem = `${this.#address?.host}:${this.#address?.port}: ${reason}`;
    if (this.state !== "attached") {
      const backoffMs = Math.min(FIRST_BACKOFF_MS * 2 ** this.failures++, MAX_BACKOFF_MS);
      this.#dialAt = this.clock.now + backoffMs * (1 - this.random() / 2);
    }
    this.state = "closed";
    this.isInDoubt = false;
    this.#hello = undefined;
    this.#frames = new FrameReader();
    this.#output = [];
  }

  /** Try the next node, and return before the session expires if that one is unreachable. */
  leave(reason: string): void {
    this.#fallback = this.#address;
    this.close(reason);
  }

  received(chunk: Buffer): void {
    const frames = this.#frames;
    if (this.state === "attached") this.#timeoutAt = this.clock.awake + SILENCE_TIMEOUT_MS;
    try {
      for (const body of frames.push(chunk)) {
        if (frames !== this.#frames) return; // an earlier frame has closed the connection
        if (!this.#hello) this.#helloReceived(protocol.decodeHello(body));
        else this.#replyReceived(this.#hello, protocol.decodeReply(body));
      }
    } catch (error) {
      // A node at a learned address may belong to another cluster, with other users.
      if (error instanceof NotAuthorized && this.#isAtGivenAddress) {
        this.listener.loginRefused(error);
      }
      this.close((error as Error).message);
    }
  }

  get #isAtGivenAddress(): boolean {
    return this.#given.some((address) => address === this.#address);
  }

  #helloReceived(hello: NodeHello): void {
    if (hello.level < protocol.LEVEL) throw new Error("the node is older than raftd 0.6.0");
    this.#hello = hello;
    this.write(protocol.encodeRequest(protocol.members, MEMBERS_ID));
  }

  #replyReceived(hello: NodeHello, { id, reply }: { id: number; reply: Fields }): void {
    if (this.state !== "attached") {
      const error = protocol.toError(reply);
      if (error) throw error;
      if (id === MEMBERS_ID) this.#attach(hello, protocol.members.parse(reply, id));
    } else if (id === CHECK_ID) {
      this.isInDoubt = false;
      this.#checkedAt = this.clock.now;
    } else if (id !== PING_ID) {
      this.listener.replied(id, reply);
    }
  }

  #attach(hello: NodeHello, members: { clusterId: Buffer; addresses: Address[] }): void {
    if (!this.#isAtGivenAddress && !this.#clusterId?.equals(members.clusterId)) {
      throw new Error("the node belongs to another cluster");
    }
    this.#clusterId = members.clusterId;
    this.#learned = members.addresses.filter((address) => this.#isWorthLearning(address));
    this.state = "attached";
    this.failures = 0;
    this.#fallback = undefined;
    this.#pingedAt = this.clock.now;
    this.#timeoutAt = this.clock.awake + SILENCE_TIMEOUT_MS;
    this.listener.attached(hello);
  }

  #isWorthLearning({ host, port }: Address): boolean {
    const isKnown = this.#given.some((given) => given.host === host && given.port === port);
    const isWildcard = host === "0.0.0.0" || host === "::";
    const leadsHere = isLoopback(host) && !isLoopback(this.#address?.host ?? "");
    return port > 0 && !isKnown && !isWildcard && !leadsHere;
  }

  /** Close a connection whose node does not respond. */
  checkTimeout(): void {
    if (this.state === "closed" || this.clock.awake < this.#timeoutAt) return;
    const reasons = {
      connecting: "timed out connecting",
      greeting: "handshake timed out: the node has no quorum, or this is not its client port",
      attached: "the node has stopped responding",
    };
    this.close(reasons[this.state]);
  }

  /** Send a ping if one is due. After a block, only the reply to a new ping restores trust. */
  keepAlive(): void {
    const { now } = this.clock;
    if (now < this.#pingedAt + PING_INTERVAL_MS) return;
    const needsCheck = now > Math.max(this.#pingedAt, this.#checkedAt) + DOUBT_AFTER_MS;
    this.write(protocol.encodeRequest(protocol.ping, needsCheck ? CHECK_ID : PING_ID));
    this.isInDoubt ||= needsCheck;
    this.#pingedAt = now;
  }

  write(body: Buffer): void {
    this.#output.push(headerFor(body), body);
  }

  takeOutput(): Buffer {
    return Buffer.concat(this.#output.splice(0));
  }
}

function isLoopback(host: string): boolean {
  return /^(localhost|127(\.\d+){3}|::1)$/i.test(host);
}
