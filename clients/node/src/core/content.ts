/** The bytes of a job or a result, with their decoded forms. */
export class Content<Data = unknown> {
  #json: Data | undefined;

  constructor(readonly body: Buffer) {}

  /** The body as UTF-8 text. */
  get text(): string {
    return this.body.toString();
  }

  /** The body as JSON. Throws SyntaxError. The value is not checked against its declared type. */
  get json(): Data {
    this.#json ??= JSON.parse(this.text) as Data;
    return this.#json;
  }
}
