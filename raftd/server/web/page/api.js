// Requests to this node, and its stream of summaries.

// An error reply. `name` is one of /v1/problems.
export class Problem extends Error {
  constructor(status, { title = `The node replied with status ${status}`, detail, type } = {}) {
    super(detail && detail !== title ? `${title}. ${detail}` : title);
    this.status = status;
    this.detail = detail ?? "";
    this.name = type?.split("#")[1] ?? "";
  }
}

// The CSRF token, which this page receives when signing in. Other ports of the host receive the
// cookie, but not this secret. It is read each time, because another tab may have signed in since.
const SECRET = "raftd-secret";
const secret = () => localStorage.getItem(SECRET) ?? "";

export const hasSecret = () => secret() !== "";
export const useSecret = (text) => localStorage.setItem(SECRET, text);

// The node replies within five seconds unless it hangs.
const REPLY_TIMEOUT_MS = 15_000;

// `body` is a value, or JSON text that is sent unchanged.
export async function call(method, path, body, headers = {}) {
  const options = {
    method,
    headers: { "Raftd-Page": secret(), ...headers },
    credentials: "same-origin",
    cache: "no-store",
    signal: AbortSignal.timeout(REPLY_TIMEOUT_MS),
  };
  if (body !== undefined) {
    options.headers["Content-Type"] = "application/json";
    options.body = typeof body === "string" ? body : JSON.stringify(body);
  }
  let response, text;
  try {
    response = await fetch(path, options);
    text = await response.text();
  } catch {
    const isRead = method === "GET";
    throw new Problem(0, {
      title: "This node is not responding",
      detail: isRead ? "Retrying." : "The action may have taken effect. Check before you retry.",
    });
  }
  let value = null;
  try {
    value = text ? JSON.parse(text) : null;
  } catch {
    throw new Problem(response.status);
  }
  if (!response.ok) throw new Problem(response.status, value ?? {});
  return value;
}

export const get = (path, parameters = {}) => call("GET", withParameters(path, parameters));

// Append a query string. Empty parameters are omitted.
export function withParameters(path, parameters) {
  const isGiven = ([, value]) => value !== "" && value !== null && value !== undefined;
  const entries = Object.entries(parameters).filter(isGiven);
  return entries.length ? `${path}?${new URLSearchParams(entries)}` : path;
}

// Browsers remove the segments "." and "..", so the API accepts these names with a leading "~".
const segment = (part) => (part === "." || part === ".." ? `~${part}` : encodeURIComponent(part));

export const path = (...parts) => "/" + parts.map(segment).join("/");

// The stream of summaries. The handlers are `summaryReceived` for each summary, `connectionLost`,
// `requestRefused` with the Problem if the node rejects the request, and `sessionEnded`.
export class Live {
  constructor(handlers) {
    this.handlers = handlers;
    this.source = null;
    this.url = "";
  }

  // Subscribe to another part of the queue, or to nothing (null).
  watch(parameters) {
    const url = parameters === null ? "" : withParameters("/summary", parameters);
    if (url === this.url) return;
    this.url = url;
    this.open();
  }

  // Reconnect. The previous connection may hang.
  open() {
    this.source?.close();
    this.source = null;
    if (!this.url) return;
    const source = (this.source = new EventSource(this.url));
    source.addEventListener("summary", (event) => {
      this.handlers.summaryReceived(JSON.parse(event.data));
    });
    source.addEventListener("over", () => {
      this.watch(null);
      this.handlers.sessionEnded();
    });
    source.onerror = () => {
      if (source !== this.source) return;
      if (source.readyState !== EventSource.CLOSED) {
        this.handlers.connectionLost();
        return;
      }
      findProblem(this.url).then(this.handlers.requestRefused, this.handlers.connectionLost);
      setTimeout(() => source === this.source && this.open(), RETRY_MS);
    };
  }
}

const RETRY_MS = 3000;

// An EventSource does not expose the error, so send the request again with fetch.
async function findProblem(path) {
  const controller = new AbortController();
  const headers = { "Raftd-Page": secret() };
  const response = await fetch(path, { signal: controller.signal, headers });
  const body = response.ok ? null : await response.json();
  controller.abort();
  return body && new Problem(response.status, body);
}

const ALIVE_TIMEOUT_MS = 2000;

// Return whether a server replies at this origin. Pages of other origins cannot read the reply.
export async function isAlive(origin) {
  const signal = AbortSignal.timeout(ALIVE_TIMEOUT_MS);
  try {
    await fetch(`${origin}/healthz`, { mode: "no-cors", cache: "no-store", signal });
    return true;
  } catch {
    return false;
  }
}
