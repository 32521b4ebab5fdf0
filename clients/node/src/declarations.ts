/**
 * The merge of the policy that a program declares with the policy of its tube, by the rules of
 * Python's tasks (raftd/protocol/wire/declarations.py).
 *
 * The cluster stores the last declaration beside the policy. Only the differences from it are
 * applied, so a field that the program no longer names is reset, and a field that an operator has
 * changed stays until the program changes it too.
 */

import { hash } from "node:crypto";
import { isDeepStrictEqual } from "node:util";
import type { Fields, Request, StoredPolicy } from "./core/protocol.js";
import * as protocol from "./core/protocol.js";
import { NotAuthorized, Refused } from "./errors.js";
import { decodePolicy, encodePolicy, type Policy } from "./policies.js";

const DIGEST_LENGTH = 16;

type Name = keyof Policy;
type Call = <T>(request: Request<T>) => Promise<T>;

interface Merge {
  /** The fields that keep another value than the declared one. */
  readonly overrides: Name[];
  /** The fields that were removed, with their old values. */
  readonly reset?: [Name, unknown][];
}

/** Put a declaration in force. */
export async function declare(call: Call, tube: string, policy: Policy): Promise<Merge> {
  const fields = encodePolicy(policy);
  const [own, options] = [decodePolicy(fields), Object.keys(policy).map(toOption).sort()];
  const digest = hash("sha256", JSON.stringify([fields, options])).slice(0, DIGEST_LENGTH);
  for (let conflictingVersion: number | undefined; ;) {
    const stored = await call(protocol.storedPolicy(tube));
    const { version, declaration: last } = stored;
    if (version === conflictingVersion) {
      throw new NotAuthorized(`changing the policy of tube ${tube} requires the right read`);
    }
    const current = stored.fields ? decodePolicy(stored.fields) : {};
    const differences = findDifferences(own, current);
    if (last?.digest === digest) return { overrides: differences };
    const overrides = differences.filter((name) => !isChanged(name, own, options, stored));
    // If many processes start together, only one of them has to write.
    if (conflictingVersion !== undefined && overrides.length === differences.length) {
      return { overrides };
    }
    const declaration = { fields, options, digest, previousDigest: last?.digest ?? "" };
    const write = (to: Fields) => call(protocol.setPolicy(tube, to, version, declaration));
    const kept = await writeValid(write, own, current, overrides);
    if (kept) {
      const removed = differences.filter((name) => own[name] === undefined && !kept.includes(name));
      return { overrides: kept, reset: removed.map((name) => [name, current[name]]) };
    }
    conflictingVersion = version;
  }
}

/** Return whether the program has changed, added or removed a field since its last declaration. */
function isChanged(name: Name, own: Policy, options: string[], stored: StoredPolicy): boolean {
  const { declaration: last } = stored;
  const old = last ? decodePolicy(last.fields) : {};
  const wasNamed = last?.options.includes(toOption(name)) ?? false;
  return wasNamed !== options.includes(toOption(name)) || !isDeepStrictEqual(old[name], own[name]);
}

/**
 * Write the overrides that the cluster accepts, unlike a `burst` whose `rate` has been removed.
 * Return their names, or undefined if another client has changed the policy.
 */
async function writeValid(
  write: (to: Fields) => Promise<boolean>,
  own: Policy,
  current: Policy,
  overrides: Name[],
): Promise<Name[] | undefined> {
  const fewer = overrides.map((_, index) => overrides.toSpliced(index, 1));
  for (const names of overrides.length ? [overrides, ...fewer] : []) {
    const kept = Object.fromEntries(names.map((name) => [name, current[name]]));
    try {
      return (await write(encodePolicy({ ...own, ...kept }))) ? names : undefined;
    } catch (error) {
      if ((error as Error).constructor !== Refused) throw error;
    }
  }
  return (await write(encodePolicy(own))) ? [] : undefined;
}

function findDifferences(a: Policy, b: Policy): Name[] {
  const names = Object.keys({ ...a, ...b }) as Name[];
  return names.filter((name) => !isDeepStrictEqual(a[name], b[name]));
}

/** Return the name that a field has in the commands, such as `retain_s` for `retainMs`. */
function toOption(name: string): string {
  return name.replace(/Ms$/, "S").replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
}
