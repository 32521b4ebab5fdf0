import assert from "node:assert/strict";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { parse, stringify } from "../dist/core/json.js";

class Money {
  #cents = 500;
  get cents() {
    return this.#cents;
  }
}

class Order {
  id = 7;
  onChange = () => {};
  get label() {
    return `order ${this.id}`;
  }
}

test("a value that JSON would lose is rejected with its place", () => {
  for (const [value, description] of [
    [Number.NaN, "NaN"],
    [-Infinity, "-Infinity"],
    [new Date(Number.NaN), "an invalid Date"],
    [() => {}, "a function"],
    [Symbol(), "a symbol"],
    [{ toJSON: () => new Set() }, "an instance of Set"],
    [runInNewContext("new Map()"), "an instance of Map"],
    [Object.assign(new Map(), { name: "prices" }), "an instance of Map"],
    [Object.assign(new Error("failed"), { code: 1 }), "an instance of Error"],
    ...[
      ...[new Set([1]), new WeakMap(), /a/, Promise.resolve(), new Money(), new Response("a")],
      ...[new Uint8Array(1), new ArrayBuffer(1), new Blob(["a"]), new URLSearchParams("a=1")],
    ].map((instance) => [instance, `an instance of ${instance.constructor.name}`]),
  ]) {
    for (const [json, place] of [
      [value, "json"],
      [{ before: [{}], items: [null, { "a b": value }] }, 'json.items[1]["a b"]'],
      [[value], "json[0]"],
    ]) {
      const start = `${place} is ${description}, which JSON cannot hold; `;
      assert.throws(
        () => stringify(json, "json"),
        (error) => error instanceof TypeError && error.message.startsWith(start),
        start,
      );
    }
  }
  assert.throws(() => stringify([1].values(), "json"), TypeError);
  assert.throws(() => stringify({ toJSON() {} }, "json"), /^TypeError: json .* undefined/);
  const cycle = {};
  Object.assign(cycle, { left: cycle, right: cycle });
  assert.throws(() => stringify(cycle, "json"), /circular/);
});

test("conversions without a loss are those of JSON.stringify, on both paths", () => {
  const shared = { a: 1 };
  for (const value of [
    ...[new Date(0), new URL("http://a/"), Buffer.from("a"), new Order(), new (class {})()],
    ...[{ a: undefined }, [undefined], Array(2), Object.create(null), [shared, shared], -0, 0.1],
    ...[Object.assign(new Set(), { toJSON: () => [] }), { constructor: 1, toJSON: 2 }],
    runInNewContext("[{}, [], new Date(0)]"),
    JSON.parse(`${"[".repeat(200)}${"]".repeat(200)}`),
  ]) {
    assert.equal(stringify(value, "json"), JSON.stringify(value));
    assert.equal(stringify([1n, value], "json"), JSON.stringify([1, value]));
  }
  let calls = 0;
  assert.equal(stringify([{ toJSON: () => ++calls }], "json"), "[1]");
});

test("an integer is exact at any size, and a number stays a number", () => {
  for (const [value, json] of [
    [2 ** 53 - 1, "9007199254740991"],
    [2n ** 53n, "9007199254740992"],
    [-(2n ** 53n) - 1n, "-9007199254740993"],
    [10n ** 400n, `1${"0".repeat(400)}`],
    [2 ** 60, "1.152921504606847e+18"],
    [-1e300, "-1e+300"],
    [{ a: [2n ** 64n, 0.30000000000000004] }, '{"a":[18446744073709551616,0.30000000000000004]}'],
  ]) {
    assert.equal(stringify(value, "json"), json);
    assert.deepEqual(parse(json), value);
  }
});

test("only integers become bigints", () => {
  const [digits, id] = ["12345678901234567891", 12345678901234567891n];
  for (const other of [
    ...[`"${digits}"`, `"\\", ${digits}, \\\\"`, `{"${digits}": 1}`],
    ...["\n", "\\"].map((escaped) => JSON.stringify(escaped.repeat(8e6))),
    ...['""', '"\u2028"', '"\\\\\\""'],
    ...[`${digits}.0`, `${digits}E2`, `0.${digits}`, `1e-${digits}`, "1234567890123456"],
  ]) {
    assert.deepEqual(parse(`[${other},\n${digits}]`), [JSON.parse(other), id]);
  }
  assert.deepEqual(Object.entries(parse(`{"__proto__": ${digits}}`)), [["__proto__", id]]);
  assert.throws(() => parse(`{${digits}: 1}`), SyntaxError);
});
