/**
 * The nodes that a client knows, and the order in which it tries them.
 *
 * The client works in rounds. A round has all addresses of the URL, and then one learned address.
 * The URL names the nodes that are near and reachable, whereas a learned address can be in another
 * region or behind a firewall.
 */

import type { Address } from "./protocol.js";

export class Nodes {
  /** Whether the client may connect to addresses that its URL omits. */
  discovers = true;
  /** The addresses to try before the round continues. */
  readonly planned: Address[] = [];

  /** These lists rotate: the address whose turn is next comes first. */
  #given: Address[];
  #learned: Address[] = [];
  /** The remaining attempts at addresses of the URL. */
  #round: Address[];
  #memberCount = 0;

  constructor(addresses: readonly Address[], random: number) {
    const last = addresses.at(Math.floor(random * addresses.length) - 1);
    this.#given = rotate(addresses, last);
    this.#round = this.#given;
  }

  get addresses(): readonly Address[] {
    return [...this.#given, ...this.#learned];
  }

  /** The number of nodes that attempts can lead to. A load balancer leads to several. */
  get count(): number {
    return Math.max(this.addresses.length, this.#memberCount);
  }

  isGiven(address: Address): boolean {
    return this.#given.includes(address);
  }

  /** Record that the client has attached to `node` at `source`, which has announced `members`. */
  attached(source: Address, node: number, members: readonly Address[]): void {
    const isWorthLearning = (member: Address) => {
      const isKnown = this.#given.some((given) => isSame(given, member));
      const isWildcard = member.host === "0.0.0.0" || member.host === "::";
      const leadsHere = isLoopback(member.host) && !isLoopback(source.host);
      return this.discovers && member.port > 0 && !isKnown && !isWildcard && !leadsHere;
    };
    // The URL can have another name for this node. When the client leaves it, it comes last.
    const own = members.find((member) => member.node === node);
    this.#learned = rotate(members, own).filter(isWorthLearning);
    this.#memberCount = members.length;
    this.#given = rotate(this.#given, source);
    this.#round = this.#given;
    this.planned.length = 0;
  }

  /** Omit an address from the current round. */
  skip(address: Address): void {
    this.#round = this.#round.filter((each) => each !== address);
  }

  /** Plan an attempt at the first address that is not in `tried`, if there is one. */
  planMove(tried: readonly Address[]): void {
    const target = this.addresses.find((each) => !tried.some((other) => isSame(each, other)));
    if (target) this.planned.push(target);
  }

  /** Return the address for the next attempt, unless all addresses are `busy` with an attempt. */
  choose(busy: readonly Address[]): Address | undefined {
    const isFree = (address: Address) => !busy.includes(address);
    let address = this.planned.shift() ?? this.#round.find(isFree);
    if (!address) {
      this.#round = this.#given;
      address = this.#learned.find(isFree) ?? this.#round.find(isFree);
    }
    if (address) this.skip(address);
    this.#learned = rotate(this.#learned, address);
    return address;
  }
}

/** Return the addresses, starting after `last` if it is one of them. */
function rotate(addresses: readonly Address[], last: Address | undefined): Address[] {
  const start = last ? addresses.indexOf(last) + 1 : 0;
  return [...addresses.slice(start), ...addresses.slice(0, start)];
}

function isSame(first: Address, second: Address): boolean {
  return first.host === second.host && first.port === second.port;
}

function isLoopback(host: string): boolean {
  return /^(localhost|127(\.\d+){3}|::1)$/i.test(host);
}
