/** The checkpoints that an attempt knows, and their names (docs/reference/step-behavior.md). */

const NAME = /^([^#/:]*)(?:#(\d+))?(?:\/(\d+))?:(.*)$/s;

/** The application's name, and the number of its use, from 1. */
export interface Key {
  readonly name: string;
  readonly use: number;
}

/** The key of the checkpoints that belong to the whole job. */
export const NO_KEY: Key = { name: "", use: 1 };

export interface Checkpoint extends Key {
  readonly kind: string;
  /** The number of earlier checkpoints. */
  readonly position: number;
  readonly storedAt: number;
  readonly body: Buffer;
}

/** Return the name of a checkpoint. `attempt` is the number of a step's try. */
export function toName(kind: string, { name, use }: Key, attempt = 0): string {
  return `${kind}${use > 1 ? `#${use}` : ""}${attempt ? `/${attempt}` : ""}:${name}`;
}

export function toId({ name, use }: Key): string {
  return `${use}:${name}`;
}

export function parseName(text: string): Key & { kind: string } {
  const [, kind = "", use = 1, , name = text] = NAME.exec(text) ?? [];
  return { kind, name, use: Number(use) };
}

/** A prefix of the job's checkpoints without gaps, and those that the attempt has yet to store. */
export class Checkpoints {
  readonly stored: Checkpoint[] = [];
  /** The positions of the last `death` and `kick`, or -1. */
  lastDeath = -1;
  lastKick = -1;
  readonly #byName = new Map<string, Checkpoint>();

  find(kind: string, key: Key, attempt = 0): Checkpoint | undefined {
    return this.#byName.get(toName(kind, key, attempt));
  }

  append(name: string, body: Buffer, storedAt: number): Checkpoint {
    const checkpoint = this.assume(name, body, storedAt);
    this.stored.push(checkpoint);
    if (checkpoint.kind === "death") this.lastDeath = checkpoint.position;
    if (checkpoint.kind === "kick") this.lastKick = checkpoint.position;
    return checkpoint;
  }

  /** Let `find` return a checkpoint that is not stored yet, as if it were the next one. */
  assume(name: string, body: Buffer, storedAt = 0): Checkpoint {
    const checkpoint = { position: this.stored.length, storedAt, body, ...parseName(name) };
    this.#byName.set(name, checkpoint);
    return checkpoint;
  }
}
