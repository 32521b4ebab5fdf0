/** The sockets of one session. */

import { randomBytes } from "node:crypto";
import net from "node:net";
import tls from "node:tls";
import type { Connection } from "./core/link.js";
import { encodeHello } from "./core/protocol.js";
import type { Session } from "./core/session.js";
import { Resolver } from "./resolver.js";
import type { ClusterUrl } from "./url.js";

/** OpenSSL sets a readable `reason`. If a host has several addresses, the message is empty. */
type SocketError = Error & { code: string; reason?: string };

export class Sockets {
  readonly #sessionToken = randomBytes(16);
  readonly #sockets = new Map<Connection, net.Socket>();
  readonly #resolver = new Resolver();

  /** `handle` passes an event to the core. */
  constructor(
    readonly session: Session,
    private readonly url: ClusterUrl,
    private readonly name: string,
    private readonly handle: (event: () => void) => void,
  ) {}

  tick(): void {
    this.session.tick();
    for (const { host } of this.session.link.nodes.addresses) this.#resolver.prepare(host);
  }

  send(): void {
    this.session.flush();
    for (const [connection, socket] of this.#sockets) {
      const output = connection.takeOutput();
      if (output.length) socket.write(output);
    }
  }

  /** Open a connection if the session needs one. */
  dial(): void {
    const { link, listeners } = this.session;
    const connection = link.dial();
    if (!connection) return;
    const { host, port } = connection.address;
    const { credentials, tls: tlsOptions } = this.url.reloadSecrets();
    // Certificates have names without a final dot, and addresses are not sent as server names.
    const name = tlsOptions?.servername || host;
    const servername = net.isIP(name) ? "" : name.replace(/\.$/, "");
    const target = { host, port, lookup: this.#resolver.lookup };
    const socket = tlsOptions
      ? tls.connect({ ...tlsOptions, ...target, servername })
      : net.connect(target);
    this.#sockets.set(connection, socket.setNoDelay().unref());

    const on = <T>(name: string, event: (argument: T) => void) =>
      socket.on(name, (argument) => {
        if (link.uses(connection)) this.handle(() => event(argument));
      });
    // This listener precedes that of TLS, so a socket that the link gives up starts no handshake.
    socket.prependListener("connect", () => {
      if (link.uses(connection)) this.handle(() => link.answered(connection));
    });
    on(tlsOptions ? "secureConnect" : "connect", () => {
      const hello = encodeHello(this.#sessionToken, this.name, credentials);
      link.opened(connection, hello, credentials.password !== "", listeners.size > 0);
    });
    on("data", (chunk: Buffer) => link.received(connection, chunk));
    on("error", ({ reason, message, code }: SocketError) =>
      link.close(reason || message || code, connection),
    );
    on("close", () => link.close("the node has closed the connection", connection));
  }

  close(): void {
    this.session.listeners.clear();
    for (const connection of this.#sockets.keys()) {
      this.session.link.close("the client is closed", connection);
    }
    this.dropClosed();
  }

  dropClosed(): void {
    for (const [connection, socket] of this.#sockets) {
      if (this.session.link.uses(connection)) continue;
      socket.destroy();
      this.#sockets.delete(connection);
    }
  }
}
