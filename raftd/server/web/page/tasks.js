// The name and arguments of a task of Celery, Dramatiq, Taskiq or Django.
//
// Lists have only the start of a body, and JSON.parse would change large numbers, so values are
// taken from the text of the envelope.

const MAX_SCANNED_CHARACTERS = 100_000;
const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"?|[{}[\],:]/g;

// Return the text of each member of a JSON object by name. The object can be cut off.
function readMembers(text = "") {
  const members = new Map();
  if (!text.startsWith("{")) return members;
  let [depth, name, start, previous] = [0, null, 0, ""];
  for (const { 0: token, index } of text.matchAll(TOKEN)) {
    if (depth === 1 && token === ":") [name, start] = [readString(previous), index + 1];
    if (depth === 1 && (token === "," || token === "}") && name !== null) {
      members.set(name, text.slice(start, index).trim());
      name = null;
    }
    if (token === "{" || token === "[") depth += 1;
    if (token === "}" || token === "]") depth -= 1;
    previous = token;
  }
  if (name !== null) members.set(name, text.slice(start).trim());
  return members;
}

// Return the value of a JSON string, which can be cut off, or null if it is not a string.
function readString(text = "") {
  if (!text.startsWith('"')) return null;
  for (const candidate of [text, `${text}"`, text.replace(/\\[^\\]*$/, '"')]) {
    try {
      return JSON.parse(candidate);
    } catch {
      // The next candidate closes the string.
    }
  }
  return null;
}

// For Dramatiq, Taskiq and Django: the member with the name, and another that identifies the task.
const ENVELOPES = [["actor_name", "queue_name"], ["task_name", "task_id"], ["task_path", "args"]];

// Return [name, positional arguments, keyword arguments], or null.
function readTask(envelope) {
  const headers = readMembers(envelope.get("headers"));
  if (headers.has("task") && headers.has("argsrepr")) {
    // Celery's users can hide secrets in these texts, so the encoded arguments are not decoded.
    const [name, args, kwargs] = ["task", "argsrepr", "kwargsrepr"].map((key) => (
      readString(headers.get(key)) ?? ""
    ));
    const keywords = kwargs === "{}" ? "" : kwargs;
    return [name, args.replace(/^[([](.*?)(,?[)\]])?$/s, "$1"), keywords];
  }
  const keys = ENVELOPES.find((names) => names.every((name) => envelope.has(name)));
  if (!keys) return null;
  const kwargs = [...readMembers(envelope.get("kwargs"))].map((pair) => pair.join("="));
  const args = (envelope.get("args") ?? "").replace(/^\[(.*?)\]?$/s, "$1");
  return [readString(envelope.get(keys[0])), args, kwargs.join(", ")];
}

// Return the task in a body as a call, such as `send(7, to="Ann")`, or null for another body.
export function describeTask(body, isCutOff = false) {
  const envelope = readMembers(body.slice(0, MAX_SCANNED_CHARACTERS));
  const [name, ...parts] = readTask(envelope) ?? [];
  if (!name) return null;
  const isComplete = !isCutOff && body.length <= MAX_SCANNED_CHARACTERS;
  // A member after the arguments shows that they are complete.
  const isFollowed = (members, key) => members.has(key) && [...members.keys()].at(-1) !== key;
  const hasAll = isComplete || isFollowed(envelope, "kwargs") ||
    isFollowed(readMembers(envelope.get("headers")), "kwargsrepr");
  return `${name}(${parts.filter(Boolean).join(", ")}${hasAll ? ")" : "…"}`;
}

// As in raftd/protocol/schema/tube_purposes.py.
export const isResultTube = (name) => name.startsWith("results;");
