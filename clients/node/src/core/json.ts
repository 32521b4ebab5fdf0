/**
 * JSON that may convert a value, but does not lose it.
 *
 * A replacer or a reviver makes the built-in functions several times slower. One walk therefore
 * decides whether a value is *ordinary*, and only other values take the slow path.
 */

import { types } from "node:util";

/** Deeper values take the slow path, which also reports a cycle. */
const MAX_ORDINARY_DEPTH = 64;
/**
 * A string, which is matched only to skip it, or an integer that may be unsafe. A group that is
 * repeated for each escape sequence would overflow the stack in a large body.
 */
const STRING_OR_LONG_INTEGER = /".*?(?<!\\)(?:\\\\)*"|(?<![\d.eE+-])(-?\d{16,})(?![\d.eE])/gs;

type Container = Record<string, unknown>;
/** An object that is being encoded, and its key in the object that contains it. */
type Level = { readonly key: string; readonly value: unknown };

/** Encode a value. Throws a TypeError that names the place of any loss, starting with `name`. */
export function stringify(value: unknown, name: string): string {
  const json = isOrdinary(value, 0) ? JSON.stringify(value) : stringifyChecked(value, name);
  if (json === undefined) throw new TypeError(`${name} cannot be encoded as JSON: it is undefined`);
  return json;
}

/** Decode a value, in which each integer outside the safe range is a bigint. Throws SyntaxError. */
export function parse(json: string): unknown {
  const rounded: unknown = JSON.parse(json);
  if (isOrdinary(rounded, 0)) return rounded;
  // A reviver could read the `source` of each number, but takes up to 70% longer than this.
  const quoted = json.replace(STRING_OR_LONG_INTEGER, (token, integer) =>
    integer && !Number.isSafeInteger(Number(integer)) ? `"${integer}"` : token,
  );
  return quoted === json ? rounded : restoreIntegers(rounded, JSON.parse(quoted));
}

/** Replace each number in `rounded` that is a string in `quoted`. */
function restoreIntegers(rounded: unknown, quoted: unknown): unknown {
  if (typeof rounded === "number" && typeof quoted === "string") return BigInt(quoted);
  if (typeof rounded !== "object" || rounded === null) return rounded;
  const [target, source] = [rounded as Container, quoted as Container];
  for (const key of Object.keys(target)) target[key] = restoreIntegers(target[key], source[key]);
  return target;
}

/** Return whether the built-in functions are certain to keep a value. This calls no `toJSON`. */
function isOrdinary(value: unknown, depth: number): boolean {
  if (typeof value === "string" || typeof value === "boolean") return true;
  if (typeof value === "number") return Math.abs(value) <= Number.MAX_SAFE_INTEGER;
  if (value === undefined || value === null) return true;
  if (typeof value !== "object" || depth === MAX_ORDINARY_DEPTH) return false;
  const { toJSON } = value as Container;
  if (typeof toJSON === "function") {
    return toJSON === Date.prototype.toJSON && !Number.isNaN(Number(value));
  }
  if (Array.isArray(value)) {
    for (let index = 0; index < value.length; index++) {
      if (!isOrdinary(value[index], depth + 1)) return false;
    }
    return true;
  }
  if (Object.getPrototypeOf(value) !== Object.prototype && findRemedy(value)) return false;
  for (const key in value) if (!isOrdinary((value as Container)[key], depth + 1)) return false;
  return true;
}

function stringifyChecked(root: unknown, name: string): string | undefined {
  const levels: Level[] = [];

  function replace(this: Container, key: string, converted: unknown): unknown {
    while (levels.length && levels.at(-1)?.value !== this) levels.pop();
    // The `toJSON` of an invalid Date returns null.
    const value = converted === null && types.isDate(this[key]) ? this[key] : converted;
    const isMethod = typeof value === "function" && isInstance(this);
    const remedy = !isMethod && findRemedy(value);
    if (remedy) {
      const place = toPlace(name, [...levels, { key, value }]);
      throw new TypeError(`${place} is ${describe(value)}, which JSON cannot hold; ${remedy}`);
    }
    if (typeof value === "object") levels.push({ key, value });
    const isLarge = typeof value === "number" && Math.abs(value) > Number.MAX_SAFE_INTEGER;
    if (!isLarge && typeof value !== "bigint") return converted;
    // Without an exponent, a large number would be read as an integer, with other last digits.
    return JSON.rawJSON(isLarge ? value.toExponential() : String(value));
  }

  return JSON.stringify(root, replace);
}

/** Return the remedy if JSON would lose a value itself, regardless of its members. */
function findRemedy(value: unknown): string | undefined {
  if (typeof value === "number") return Number.isFinite(value) ? undefined : "use null or a string";
  if (typeof value === "function") return "call it, or leave it out";
  if (typeof value === "symbol") return "use a string";
  if (typeof value !== "object" || value === null || !isInstance(value)) return undefined;
  if (types.isMap(value)) return "convert it with Object.fromEntries()";
  if (types.isSet(value) || types.isTypedArray(value)) return "convert it with Array.from()";
  if (value instanceof Error || Error.isError(value)) return "use its message";
  if (types.isPromise(value)) return "await it";
  if (types.isDate(value)) return "use a valid Date or null";
  return hasOnlyHiddenState(value) ? "convert it to plain data, or give it a toJSON()" : undefined;
}

/** Return whether an object is neither plain nor an array, in any realm. */
function isInstance(value: object): boolean {
  const prototype = Object.getPrototypeOf(value);
  return prototype !== null && Object.getPrototypeOf(prototype) !== null && !Array.isArray(value);
}

/** Return whether an instance has methods or getters, but no field that JSON would write. */
function hasOnlyHiddenState(instance: object): boolean {
  if (Object.values(instance).some((field) => typeof field !== "function")) return false;
  for (let each = instance; isInstance(each);) {
    each = Object.getPrototypeOf(each);
    if (Reflect.ownKeys(each).some((key) => key !== "constructor")) return true;
  }
  return false;
}

function describe(value: unknown): string {
  if (typeof value === "number") return String(value);
  if (typeof value !== "object") return `a ${typeof value}`;
  if (types.isDate(value)) return "an invalid Date";
  return `an instance of ${value?.constructor?.name || Object.prototype.toString.call(value)}`;
}

/** Return an expression such as `json.items[2]["unit price"]`. The first level is the root. */
function toPlace(name: string, levels: readonly Level[]): string {
  const accessors = levels.slice(1).map(({ key }, index) => {
    if (Array.isArray(levels[index]?.value)) return `[${key}]`;
    return /^[A-Za-z_$][\w$]*$/.test(key) ? `.${key}` : `[${JSON.stringify(key)}]`;
  });
  return name + accessors.join("");
}
