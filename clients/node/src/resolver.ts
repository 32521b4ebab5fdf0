/**
 * Lookups of host names that do not delay a failover.
 *
 * A lookup waits in the thread pool of Node.js behind the native work of handlers, such as sharp or
 * bcrypt, which can take longer than a worker has to reconnect. The names of all nodes are
 * therefore looked up in advance, and a connection uses that answer if a new one is late.
 */

import dns, { type LookupAddress } from "node:dns";
import { isIP, type LookupFunction } from "node:net";
import timers from "node:timers";

/** The time to wait for a new answer. It is preferred, because a node can have a new address. */
const FRESH_ANSWER_MS = 100;
const REFRESH_INTERVAL_MS = 60_000;

const { setTimeout } = timers;

interface Name {
  askedAt: number;
  known?: LookupAddress[];
  /** Connections share a pending lookup, so that an answer also helps after their timeouts. */
  pending?: Promise<LookupAddress[] | Error> | undefined;
}

export class Resolver {
  readonly #names = new Map<string, Name>();

  /** Look up a host in the background, unless that was done recently. */
  prepare(host: string): void {
    const askedAt = this.#names.get(host)?.askedAt ?? -Infinity;
    if (performance.now() >= askedAt + REFRESH_INTERVAL_MS && !isIP(host)) void this.#ask(host);
  }

  /** The option `lookup` of a socket. */
  readonly lookup: LookupFunction = async (host, { all }, done) => {
    const answers = [this.#ask(host)];
    const known = this.#names.get(host)?.known;
    if (known) answers.push(new Promise((use) => setTimeout(use, FRESH_ANSWER_MS, known).unref()));
    const answer = await Promise.race(answers);
    if (!Array.isArray(answer)) done(answer, []);
    else if (all) done(null, answer);
    else done(null, answer[0]?.address ?? "", answer[0]?.family);
  };

  #ask(host: string): Promise<LookupAddress[] | Error> {
    const name = this.#names.getOrInsert(host, { askedAt: 0 });
    name.askedAt = performance.now();
    name.pending ??= new Promise<LookupAddress[] | Error>((resolve) =>
      dns.lookup(host, { all: true, hints: dns.ADDRCONFIG }, (error, all) => resolve(error ?? all)),
    ).then((answer) => {
      name.pending = undefined;
      if (Array.isArray(answer)) name.known = answer;
      return answer;
    });
    return name.pending;
  }
}
