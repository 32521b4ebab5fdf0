import { parse } from "./json.js";

/** The bytes of a job or a result, with their decoded forms. */
export class Content<Data = unknown> {
  #json: Data | undefined;
  readonly #messageIfEmpty: string;

  constructor(
    readonly body: Buffer,
    messageIfEmpty = "the body is empty, which is not valid JSON",
  ) {
    this.#messageIfEmpty = messageIfEmpty;
  }

  /** The body as UTF-8 text. */
  get text(): string {
    return this.body.toString();
  }

  /** The body as JSON. Throws SyntaxError. The value is not checked against its declared type. */
  get json(): Data {
    if (!this.body.length) throw new SyntaxError(this.#messageIfEmpty);
    this.#json ??= parse(this.text) as Data;
    return this.#json;
  }
}
