/** Cluster URLs: `raftds://a,b,c:11301?ca=FILE&certificate=FILE&key=FILE`. */

import { readFileSync } from "node:fs";
import { homedir } from "node:os";
import { resolve } from "node:path";
import { type ConnectionOptions, createSecureContext, type SecureContextOptions } from "node:tls";
import * as check from "./arguments.js";
import type { Address, Credentials } from "./core/protocol.js";

const DEFAULT_PORT = 11301;
const TLS_PARAMETERS = ["ca", "certificate", "key"];
const PARAMETERS = [...TLS_PARAMETERS, "token", "user", "password"];

/** Secrets that are given as values. They take precedence over the files in the URL. */
export interface SecretOptions {
  /** The default is the URL's `token=FILE`, or else `$RAFTD_TOKEN`. */
  token?: string | undefined;
  user?: string | undefined;
  password?: string | undefined;
  /** Options for `raftds://`, such as `ca`, `cert` and `key` in PEM format. */
  tls?:
    | (SecureContextOptions & Pick<ConnectionOptions, "servername" | "checkServerIdentity">)
    | undefined;
}

export interface Secrets {
  readonly credentials: Credentials;
  /** The options of `tls.connect`, or undefined for a connection without TLS. */
  readonly tls: ConnectionOptions | undefined;
}

export class ClusterUrl {
  readonly addresses: readonly Address[];
  /** Whether the client may connect to members that the URL omits. */
  readonly discovers: boolean;
  readonly #isSecure: boolean;
  readonly #options: SecretOptions;
  /** The name of the user, and the absolute paths of the files. */
  readonly #parameters = new Map<string, string>();
  #secrets: Secrets;

  /** Throws if the URL is invalid, or if one of its files is unusable. */
  constructor(url: string, options: SecretOptions) {
    const [, scheme, hosts = "", query] = /^(?:(\w+):\/\/)?([^?]*)\??(.*)$/s.exec(url) ?? [];
    if (scheme && !/^raftds?$/.test(scheme)) throw invalid("expected raftd:// or raftds://");
    this.#isSecure = scheme === "raftds";
    this.#options = options;
    this.addresses = parseAddresses(hosts);
    const parameters = new URLSearchParams(query);
    const discover = parameters.getAll("discover").join();
    if (parameters.has("discover") && !/^(true|false)$/.test(discover)) {
      throw invalid("discover= must be true or false");
    }
    this.discovers = discover !== "false";
    parameters.delete("discover");
    for (const [name, value] of parameters) {
      if (!PARAMETERS.includes(name) || !value || this.#parameters.has(name)) {
        throw invalid(`a parameter is empty, repeated, or not one of ${PARAMETERS.join(", ")}`);
      }
      this.#parameters.set(name, name === "user" ? value : toAbsolute(value));
    }
    const needsTls = options.tls || TLS_PARAMETERS.some((name) => this.#parameters.has(name));
    if (needsTls && !this.#isSecure) throw invalid("certificates require raftds://");
    this.#secrets = this.#load();
  }

  /** Read the files again, because they may have been renewed. On error, keep the old secrets. */
  reloadSecrets(): Secrets {
    try {
      this.#secrets = this.#load();
    } catch {
      // A file can be missing or incomplete while it is being replaced.
    }
    return this.#secrets;
  }

  #load(): Secrets {
    const options = this.#options;
    const user = options.user ?? this.#parameters.get("user") ?? "";
    const password = options.password ?? this.#readSecret("password") ?? "";
    const variable = user ? "" : (process.env.RAFTD_TOKEN ?? "").trim();
    const token = options.token ?? this.#readSecret("token") ?? variable;
    if (password && !(user && this.#isSecure)) {
      throw invalid("a password requires a user and raftds://");
    }
    const credentials = { token, user, password };
    if (!this.#isSecure) return { credentials, tls: undefined };

    const [ca, cert, key = cert] = TLS_PARAMETERS.map((name) => this.#read(name));
    const { servername, checkServerIdentity } = options.tls ?? {};
    if (checkServerIdentity && typeof checkServerIdentity !== "function") {
      throw check.invalid("tls.checkServerIdentity", "a function", checkServerIdentity);
    }
    const tls = {
      secureContext: createSecureContext({ ca, cert, key, ...options.tls }),
      servername: check.text("tls.servername", servername ?? ""),
      ...(checkServerIdentity && { checkServerIdentity }),
    };
    return { credentials, tls };
  }

  #readSecret(name: string): string | undefined {
    const secret = this.#read(name)?.split("\n")[0]?.trim();
    if (secret === "") throw new Error(`the first line of the URL's ${name}=FILE is empty`);
    return secret;
  }

  #read(name: string): string | undefined {
    const path = this.#parameters.get(name);
    try {
      return path && readFileSync(path, "utf8");
    } catch (error) {
      // The path is not shown, because a user may have given the secret itself instead.
      const { code } = error as NodeJS.ErrnoException;
      throw new Error(`cannot read the URL's ${name}=FILE: ${code}`);
    }
  }
}

/** Parse `HOST[:PORT],…`. A host without a port uses the port of the next host that has one. */
function parseAddresses(hosts: string): Address[] {
  let port = DEFAULT_PORT;
  const parse = (part: string) => {
    const [, ipv6, host = ipv6, ownPort] =
      /^(?:\[([\da-f:.]+(?:%\w+)?)\]|([\w.-]+))(?::(\d+))?$/i.exec(part.trim()) ?? [];
    port = Number(ownPort ?? port);
    if (!host || port < 1 || port > 65_535) throw invalid("expected HOST:PORT,HOST:PORT,…");
    return { host, port };
  };
  return hosts.replace(/\/+$/, "").split(",").reverse().map(parse).reverse();
}

function toAbsolute(path: string): string {
  return resolve(path.replace(/^~(?=\/)/, homedir));
}

/** The message omits the URL, which may contain a secret. */
function invalid(problem: string): TypeError {
  return new TypeError(`invalid raftd URL: ${problem}`);
}
