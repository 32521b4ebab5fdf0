/** Frames: a four-byte big-endian length, followed by the body. */

const HEADER_BYTES = 4;
const MAX_BODY_BYTES = 17 << 20;

/** Return the header that precedes `body`. */
export function headerFor(body: Buffer): Buffer {
  const header = Buffer.allocUnsafe(HEADER_BYTES);
  header.writeUInt32BE(body.length);
  return header;
}

/** Splits a stream of bytes into frames. */
export class FrameReader {
  #chunks: Buffer[] = [];
  #size = 0;
  /** Bytes needed for any progress. Until they arrive, the chunks are not joined. */
  #needed = HEADER_BYTES;

  /** Return the bodies of the frames that `chunk` completes. Throws RangeError. */
  push(chunk: Buffer): Buffer[] {
    this.#chunks.push(chunk);
    this.#size += chunk.length;
    if (this.#size < this.#needed) return [];

    const bodies = [];
    let rest = this.#chunks.length === 1 ? chunk : Buffer.concat(this.#chunks);
    for (;;) {
      const size = rest.length < HEADER_BYTES ? 0 : rest.readUInt32BE();
      if (size > MAX_BODY_BYTES) throw new RangeError(`a frame of ${size} bytes is too large`);
      this.#needed = HEADER_BYTES + size;
      if (rest.length < this.#needed) break;
      bodies.push(rest.subarray(HEADER_BYTES, this.#needed));
      rest = rest.subarray(this.#needed);
    }
    this.#chunks = rest.length ? [rest] : [];
    this.#size = rest.length;
    return bodies;
  }
}
