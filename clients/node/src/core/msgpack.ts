/** MessagePack (https://msgpack.org), without extension types. */

import { isMap, isUint8Array } from "node:util/types";

export type Value =
  | null
  | boolean
  | number
  | bigint
  | string
  | Uint8Array
  | readonly Value[]
  | ReadonlyMap<Value, Value>;

/** Encode a value. An unpaired surrogate becomes U+FFFD, so all strings are valid UTF-8. */
export function encode(value: Value): Buffer {
  const writer = new Writer();
  writer.write(value);
  return writer.bytes;
}

/** Decode one value. An integer is a bigint only if a number cannot hold it. Throws RangeError. */
export function decode(bytes: Buffer): Value {
  return new Reader(bytes).read();
}

class Writer {
  #buffer = Buffer.allocUnsafe(256);
  #length = 0;

  get bytes(): Buffer {
    return this.#buffer.subarray(0, this.#length);
  }

  write(value: Value): void {
    if (value === null) {
      this.#head(0xc0);
    } else if (typeof value === "boolean") {
      this.#head(value ? 0xc3 : 0xc2);
    } else if (typeof value === "number" || typeof value === "bigint") {
      this.#number(value);
    } else if (typeof value === "string") {
      const size = Buffer.byteLength(value);
      if (size < 32) this.#head(0xa0 | size);
      else this.#sized(0xd9, size);
      const offset = this.#reserve(size);
      this.#buffer.write(value, offset);
    } else if (isUint8Array(value)) {
      this.#sized(0xc4, value.length);
      const offset = this.#reserve(value.length);
      this.#buffer.set(value, offset);
    } else if (isMap(value)) {
      this.#container(0x80, 0xde, value.size);
      for (const item of [...value].flat()) this.write(item);
    } else {
      const items = value as readonly Value[];
      this.#container(0x90, 0xdc, items.length);
      for (const item of items) this.write(item);
    }
  }

  #number(value: number | bigint): void {
    if (typeof value === "number" && !Number.isSafeInteger(value)) {
      const offset = this.#wide(0xcb);
      this.#buffer.writeDoubleBE(value, offset);
    } else if (value < 0 || value > 0xffff_ffff) {
      const offset = this.#wide(value < 0 ? 0xd3 : 0xcf);
      this.#buffer.writeBigUInt64BE(BigInt.asUintN(64, BigInt(value)), offset);
    } else if (value < 0x80) {
      this.#head(Number(value));
    } else {
      this.#sized(0xcc, Number(value));
    }
  }

  /** Write a number with the shortest of three consecutive types, for 8, 16 and 32 bits. */
  #sized(type8: number, number: number): void {
    if (number <= 0xff) this.#head(type8, number, 1);
    else if (number <= 0xffff) this.#head(type8 + 1, number, 2);
    else this.#head(type8 + 2, number, 4);
  }

  #container(fixedType: number, type16: number, count: number): void {
    if (count < 16) this.#head(fixedType | count);
    else if (count <= 0xffff) this.#head(type16, count, 2);
    else this.#head(type16 + 1, count, 4);
  }

  #head(type: number, number = 0, width = 0): void {
    const offset = this.#reserve(1 + width);
    this.#buffer[offset] = type;
    if (width) this.#buffer.writeUIntBE(number, offset + 1, width);
  }

  /** Write a type, and return the offset of the 64 bits that follow it. */
  #wide(type: number): number {
    this.#head(type);
    return this.#reserve(8);
  }

  /** Append `size` bytes, and return their offset. This can replace the buffer. */
  #reserve(size: number): number {
    const offset = this.#length;
    this.#length += size;
    if (this.#length > this.#buffer.length) {
      const larger = Buffer.allocUnsafe(Math.max(this.#length + 256, 2 * this.#buffer.length));
      this.#buffer.copy(larger, 0, 0, offset);
      this.#buffer = larger;
    }
    return offset;
  }
}

class Reader {
  #offset = 0;

  constructor(private readonly buffer: Buffer) {}

  read(): Value {
    const type = this.#unsigned(1);
    if (type < 0x80) return type;
    if (type < 0x90) return this.#map(type & 0x0f);
    if (type < 0xa0) return this.#array(type & 0x0f);
    if (type < 0xc0) return this.#slice(type & 0x1f).toString();
    if (type >= 0xe0) return type - 0x100;
    if (type === 0xc0) return null;
    if (type === 0xc2 || type === 0xc3) return type === 0xc3;
    if (type === 0xca) return this.#slice(4).readFloatBE();
    if (type === 0xcb) return this.#slice(8).readDoubleBE();
    if (type === 0xcf) return narrow(this.#slice(8).readBigUInt64BE());
    if (type === 0xd3) return narrow(this.#slice(8).readBigInt64BE());
    // In the remaining families, each type doubles the width of the number that follows.
    const width = (first: number) => 1 << (type - first);
    if (type >= 0xde) return this.#map(this.#unsigned(2 * width(0xde)));
    if (type >= 0xdc) return this.#array(this.#unsigned(2 * width(0xdc)));
    if (type >= 0xd9) return this.#slice(this.#unsigned(width(0xd9))).toString();
    if (type >= 0xd0 && type <= 0xd2) return this.#slice(width(0xd0)).readIntBE(0, width(0xd0));
    if (type >= 0xcc && type <= 0xce) return this.#unsigned(width(0xcc));
    // A copy does not keep the whole received chunk in memory.
    if (type >= 0xc4 && type <= 0xc6) return Buffer.from(this.#slice(this.#unsigned(width(0xc4))));
    throw new RangeError(`unsupported MessagePack type 0x${type.toString(16)}`);
  }

  #array(count: number): Value[] {
    const items = [];
    while (items.length < count) items.push(this.read());
    return items;
  }

  #map(count: number): Map<Value, Value> {
    const map = new Map<Value, Value>();
    for (let index = 0; index < count; index++) map.set(this.read(), this.read());
    return map;
  }

  #unsigned(width: number): number {
    return this.buffer.readUIntBE(this.#skip(width), width);
  }

  #slice(size: number): Buffer {
    return this.buffer.subarray(this.#skip(size), this.#offset);
  }

  /** Consume `size` bytes, and return their offset. */
  #skip(size: number): number {
    this.#offset += size;
    if (this.#offset > this.buffer.length) throw new RangeError("truncated MessagePack value");
    return this.#offset - size;
  }
}

function narrow(integer: bigint): number | bigint {
  return Number.isSafeInteger(Number(integer)) ? Number(integer) : integer;
}
