/** The client's sockets and periodic timer. The driver makes no decisions of its own. */

import { randomBytes } from "node:crypto";
import net from "node:net";
import tls from "node:tls";
import { Clock, TICK_MS } from "./core/clock.js";
import type { Connection } from "./core/link.js";
import { encodeHello } from "./core/protocol.js";
import { Session } from "./core/session.js";
import type { ClusterUrl } from "./url.js";

export class Driver {
  readonly session: Session;
  readonly #sessionToken = randomBytes(16);
  readonly #sockets = new Map<Connection, net.Socket>();
  #timer: NodeJS.Timeout | undefined;
  #isTurnScheduled = false;
  #holds = 0;
  #sentAt = 0;

  constructor(
    private readonly url: ClusterUrl,
    private readonly name: string,
  ) {
    const clock = new Clock(performance.now());
    this.session = new Session(url.addresses, clock, Math.random, () => this.#scheduleTurn());
  }

  /** Keep the process alive, and reconnect if necessary, until the returned function is called. */
  hold(): () => void {
    this.#timer ??= setInterval(() => this.#handle(() => this.session.tick()), TICK_MS);
    if (this.#holds++ === 0) this.#timer.ref();
    return () => {
      if (--this.#holds === 0) this.#timer?.unref();
    };
  }

  /**
   * Call `start` from the event loop. If earlier handlers have blocked it, first send their outcomes
   * and renew the reservations. Otherwise, the blocks of all jobs that start together would add up.
   */
  startSoon(start: () => void): void {
    setImmediate(() => {
      if (performance.now() - this.#sentAt < TICK_MS) return start();
      this.#scheduleTurn();
      this.startSoon(start);
    });
  }

  close(): void {
    clearInterval(this.#timer);
    for (const connection of this.#sockets.keys()) {
      this.session.link.close("the client is closed", connection);
    }
    this.#dropClosedSockets();
  }

  /** Pass an event to the core. */
  #handle(event: () => void): void {
    this.session.clock.advanceTo(performance.now());
    event();
    this.#dropClosedSockets();
    this.#scheduleTurn();
  }

  /** Send everything that accumulates in this turn of the event loop with one write. */
  #scheduleTurn(): void {
    if (this.#isTurnScheduled) return;
    this.#isTurnScheduled = true;
    setImmediate(() => {
      this.#isTurnScheduled = false;
      this.session.clock.advanceTo(performance.now());
      this.session.flush();
      for (const [connection, socket] of this.#sockets) {
        const output = connection.takeOutput();
        if (output.length) socket.write(output);
      }
      this.#sentAt = performance.now();
      const connection = this.#holds ? this.session.link.dial() : undefined;
      if (connection) this.#connect(connection);
    });
  }

  #connect(connection: Connection): void {
    const { host, port } = connection.address;
    const { link } = this.session;
    const { credentials, secureContext } = this.url.reloadSecrets();
    // Certificates have names without a final dot, and addresses are not sent as server names.
    const servername = net.isIP(host) ? "" : host.replace(/\.$/, "");
    const socket = secureContext
      ? tls.connect({ host, port, servername, secureContext })
      : net.connect({ host, port });
    this.#sockets.set(connection, socket.setNoDelay().unref());

    const on = <T>(name: string, event: (argument: T) => void) =>
      socket.on(name, (argument) => {
        if (link.uses(connection)) this.#handle(() => event(argument));
      });
    on(secureContext ? "secureConnect" : "connect", () => {
      const hello = encodeHello(this.#sessionToken, this.name, credentials);
      link.opened(connection, hello, credentials.password !== "");
    });
    on("data", (chunk: Buffer) => link.received(connection, chunk));
    on("error", ({ reason, message, code }: SocketError) =>
      link.close(reason || message || code, connection),
    );
    on("close", () => link.close("the node has closed the connection", connection));
  }

  #dropClosedSockets(): void {
    for (const [connection, socket] of this.#sockets) {
      if (this.session.link.uses(connection)) continue;
      socket.destroy();
      this.#sockets.delete(connection);
    }
  }
}

/** OpenSSL sets a readable `reason`. If a host has several addresses, the message is empty. */
type SocketError = Error & { code: string; reason?: string };
