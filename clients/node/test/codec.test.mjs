import assert from "node:assert/strict";
import fs from "node:fs";
import { tmpdir } from "node:os";
import path from "node:path";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { FrameReader, headerFor } from "../dist/core/frames.js";
import { decode, encode } from "../dist/core/msgpack.js";
import { python } from "./cluster.mjs";

/** Prints values around each boundary of the format, as their encoding and their description. */
const GENERATOR = `
import json, random, msgspec
random.seed(1)
SIZES = [0, 1, 15, 16, 31, 32, 255, 256, 65535, 65536]
edges = [sign * 2**bits + step for bits in (0, 5, 7, 8, 15, 16, 31, 32, 53) for sign in (1, -1)
         for step in (-1, 0, 1)] + [2**64 - 1, -2**63]

def generate(depth):
    size = random.choice(SIZES[:4 if depth else 8])
    return random.choice([
        lambda: random.choice([None, True, False, *edges]),
        lambda: random.getrandbits(random.randrange(64)),
        lambda: random.random() * 10 ** random.randrange(-30, 9) + 1e-40,
        lambda: "".join(random.choices("a\\0é€👍\\ufeff", k=size)),
        lambda: random.randbytes(size),
        lambda: [generate(depth - 1) for _ in range(size if depth else 0)],
        lambda: {key: generate(depth - 1) for key in range(size if depth else 0)},
    ])()

def describe(value):
    match value:
        case bool() | None | str() | float(): return value
        case int(): return {"int": str(value)}
        case bytes(): return {"hex": value.hex()}
        case list(): return list(map(describe, value))
        case dict(): return {"map": describe(list(map(list, value.items())))}

values = edges + [generate(2) for _ in range(1000)]
values += [kind for n in SIZES for kind in ("a" * n, bytes(n), [None] * n, dict.fromkeys(range(n)))]
print(json.dumps([[msgspec.msgpack.encode(value).hex(), describe(value)] for value in values]))
`;

const CHECKER = `
import json, sys, msgspec
for theirs, ours in json.load(open(sys.argv[1])):
    assert msgspec.msgpack.encode(msgspec.msgpack.decode(bytes.fromhex(ours))).hex() == theirs, ours
`;

function build(description) {
  if (Array.isArray(description)) return description.map(build);
  if (description === null || typeof description !== "object") return description;
  const { int, hex, map } = description;
  if (int) return Number.isSafeInteger(Number(int)) ? Number(int) : BigInt(int);
  return map ? new Map(build(map)) : Buffer.from(hex, "hex");
}

test("the codec agrees with the Python one on generated values", async (t) => {
  const encodings = JSON.parse(await python(GENERATOR)).map(([hex, description]) => {
    const value = build(description);
    assert.deepEqual(decode(Buffer.from(hex, "hex")), value);
    return [hex, encode(value).toString("hex")];
  });
  assert.ok(encodings.length > 1000);
  const directory = fs.mkdtempSync(path.join(tmpdir(), "raftd-"));
  t.after(() => fs.rmSync(directory, { recursive: true }));
  fs.writeFileSync(path.join(directory, "encodings"), JSON.stringify(encodings));
  await python(CHECKER, path.join(directory, "encodings"));
});

test("values from another realm are encoded like any others", () => {
  const foreign = runInNewContext("[new Uint8Array([1]), new Map([[1, 2]])]");
  assert.deepEqual(encode(foreign), encode([Buffer.from([1]), new Map([[1, 2]])]));
});

test("a truncated value is an error", () => {
  const bytes = encode([1.5, "text", Buffer.alloc(300), 2 ** 40, new Map([[1, 2]])]);
  for (let size = 0; size < bytes.length; size++) {
    assert.throws(() => decode(bytes.subarray(0, size)), RangeError);
  }
});

test("frames do not depend on the size of the chunks", () => {
  const bodies = ["one", "", "three".repeat(3)].map((text) => Buffer.from(text));
  const stream = Buffer.concat(bodies.flatMap((body) => [headerFor(body), body]));
  for (let size = 1; size <= stream.length; size++) {
    const reader = new FrameReader();
    const found = [];
    for (let start = 0; start < stream.length; start += size) {
      found.push(...reader.push(stream.subarray(start, start + size)));
    }
    assert.deepEqual(found, bodies);
  }
});
