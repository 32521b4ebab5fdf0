// One job: its properties, failures, body and events, or its outcome.

import { call, get, path } from "./api.js";
import { isAllowed, update } from "./app.js";
import { childrenSection, newChildList, updateChildren } from "./children.js";
import { runAgainButton, runTime, timeToStart } from "./finished.js";
import { moment, size, span } from "./format.js";
import { h } from "./h.js";
import { jobButtons } from "./job_actions.js";
import {
  REASONS,
  actionButton,
  button,
  choice,
  describeClient,
  describeWorker,
  errorText,
  facts,
  failedAttempts,
  isReserved,
  jobLink,
  jobMarks,
  outcomeMark,
  progressBar,
  quiet,
  readyTime,
  runningTime,
  stateMark,
  table,
  tubeLink,
} from "./parts.js";
import { mayHaveSteps, timeline } from "./steps.js";
import { describeTask, isResultTube } from "./tasks.js";

const FRESH_MS = 1500;
const SHOWN_CHARACTERS = 100_000;
const CENTURY_MS = 100 * 365 * 86_400_000;

export function jobView(id) {
  const view = {
    title: `Job ${id}`,
    job: null,
    ending: null,
    recent: null,
    steps: [],
    children: newChildList(id),
    problem: "",
    format: "",
    result: { format: "" },
    loadedAt: 0,
  };
  view.summaryReceived = () => {
    if (Date.now() - view.loadedAt > FRESH_MS) view.reload();
  };
  view.reload = async () => {
    view.loadedAt = Date.now();
    const [job, recent] = await Promise.allSettled([
      get(path("v1", "jobs", id), { history: true }),
      get(path("v1", "jobs", id, "history")),
    ]);
    const isGone = job.reason?.name === "no-such-job" || (job.value && lacksResult(job.value));
    view.ending = isGone ? await get(path("v1", "jobs", id, "outcome")).catch(() => null) : null;
    const steps = job.value && mayHaveSteps(job.value) && get(path("v1", "jobs", id, "timeline"));
    view.steps = steps ? await steps.then(({ rows }) => rows, () => []) : [];
    view.job = job.value ?? null;
    view.recent = recent.value ?? null;
    view.problem = job.reason?.message ?? "";
    if (view.job?.children) updateChildren(view.children, view.job.children);
    update();
  };
  view.render = () => {
    const { job, ending, recent, problem } = view;
    if (!job && !recent && !problem) return [h("h1", {}, view.title), quiet("Loading …")];
    const isRecord = job?.state === "finished";
    const marks = job && (isRecord ? outcomeMark(job) : [stateMark(job), jobMarks(job)]);
    const describe = isRecord ? record : details;
    return [
      h("h1", {}, view.title, marks && [" ", marks]),
      job ? describe(job, view) : ending ? outcome(ending, view) : errorText(problem),
      h("h2", {}, "Events"),
      recent ? events(recent) : quiet("This node has no events for this job."),
      h("p", {}, button("Refresh", view.reload)),
    ];
  };
  return view;
}

function details(job, view) {
  return [
    actions(job),
    properties(job),
    timeline(job, view.steps),
    job.children && childrenSection(job, view.children),
    job.traceback && [
      h("h2", { key: "traceback-title" }, "Traceback"),
      h("pre", { key: "traceback", class: "traceback", tabindex: 0 }, job.traceback),
    ],
    job.failed_attempts.length > 0 && [h("h2", {}, "Last failed attempts"), failures(job)],
    headerList(job),
    h("h2", {}, "Body"),
    job.is_damaged ? quiet("The body is damaged, and cannot be shown.") : body(job, view),
  ];
}

function lacksResult(job) {
  return job.outcome === "done" && (job.result ?? job.result_base64) === undefined;
}

function record(job, view) {
  const time = (text, note) => text && [h("time", {}, moment(text)), note && `, after ${note}`];
  const result = { body: job.result, base64: job.result_base64 };
  const cause = view.ending?.result_gone ? view.ending.error : "its result is missing";
  return [
    h("p", { class: "buttons" }, runAgainButton(job)),
    facts([
      ["Tube", tubeLink(job.tube)],
      ["Group", job.group],
      ["Unique key", job.unique && h("code", {}, job.unique)],
      ["Put", time(job.created_at)],
      ["Started", time(job.started_at, timeToStart(job))],
      ["Finished", time(job.finished_at, runTime(job))],
      ["Worker", job.worker],
      ["Failed attempts", job.attempts],
      ["Last error", job.error && h("code", {}, job.error)],
    ]),
    timeline(job, view.steps),
    headerList(job),
    h("h2", {}, "Body"),
    job.is_body_cut && quiet(`The history has only the beginning of ${size(job.size_bytes)}.`),
    body(job, view),
    (result.body || result.base64) && [h("h2", {}, "Result"), body(result, view.result)],
    lacksResult(job) && [h("h2", {}, "Result"), quiet(`The job is done, but ${cause}.`)],
  ];
}

function headerList(job) {
  const headers = Object.entries(job.headers).map(([name, value]) => [name, h("code", {}, value)]);
  return headers.length > 0 && [h("h2", {}, "Headers"), facts(headers)];
}

function outcome(ending, view) {
  const hasResult = Boolean(ending.body || ending.base64);
  return [
    quiet("The job has ended."),
    facts([["Outcome", ending.outcome], ["Tube", tubeLink(ending.tube)]]),
    hasResult && [h("h2", {}, "Result"), body(ending, view)],
    ending.result_gone && [h("h2", {}, "Result"), quiet(`The job is done, but ${ending.error}.`)],
  ];
}

function failures(job) {
  return table({
    caption: "Last failed attempts",
    columns: [
      { label: "Time", cell: (failure) => h("time", {}, moment(failure.at)) },
      { label: "Worker", cell: (failure) => failure.worker || "–" },
      { label: "Error", cell: (failure) => h("code", { class: "failure" }, failure.error) },
    ],
    rows: [...job.failed_attempts].reverse(),
    key: (failure) => job.failed_attempts.indexOf(failure),
  });
}

// Whether the job leaves its state at a known time.
const hasDeadline = (job) => job.left_s !== null && !job.waits_for && !isResultTube(job.tube);

const WAITS = {
  children: "the end of its children; a kick cannot end this wait",
  group: "another job of its group; the tube's page shows which",
  predecessor: "the end of the reserved job that had its unique key",
};

const isFailedTry = (checkpoint) => checkpoint.startsWith("error");

function actions(job) {
  const runAgain = job.death && runAgainButton(job);
  if (!isAllowed("manage", job.tube)) return runAgain && h("p", { class: "buttons" }, runAgain);
  // A kick ends the backoff of a step, but no other wait.
  const isBackoff = !job.awaits || [job.awaits, ...job.other_awaits].some(isFailedTry);
  const isKickable = (job.state === "delayed" && hasDeadline(job) && isBackoff) ||
    (job.state === "buried" && !job.death);
  const kick = async () => {
    await call("POST", path("v1", "jobs", job.id, "kick"));
    return `Kicked job ${job.id}.`;
  };
  return h(
    "p",
    { class: "buttons" },
    isKickable && actionButton("Kick", `Kick job ${job.id}`, kick, { class: "main" }),
    jobButtons(job, job.death ? ["Replay", "Cancel", "Delete"] : ["Cancel", "Delete"]),
    runAgain,
    job.cancelled && h("span", { class: "quiet" }, job.checkpoints ? CLEANS_UP : IS_REMOVED),
  );
}

function properties(job) {
  const { death } = job;
  const counts = [
    `reserved ${job.reserves}`,
    `released ${job.releases}`,
    `buried ${job.buries}`,
    `kicked ${job.kicks}`,
    `timed out ${job.timeouts}`,
  ];
  return facts([
    ["Tube", tubeLink(job.tube)],
    ["Group", job.group],
    ["Unique key", job.unique && h("code", {}, job.unique)],
    ["Parent", job.parent && jobLink(job.parent)],
    ["Waits for", WAITS[job.waits_for]],
    ["Priority", job.priority],
    ["Created", `${span(job.age_s)} ago`],
    ["Reserved by", describeWorker(job)],
    ["Running", runningTime(job)],
    ["Progress", progressBar(job)],
    ["Time limit", job.time_limit_s && span(job.time_limit_s)],
    ["Buried", !death && job.buried_at && moment(job.buried_at)],
    hasDeadline(job) && isReserved(job) && ["Remaining time to run", span(job.left_s)],
    hasDeadline(job) && !isReserved(job) && ["Ready in", readyTime(job)],
    ["Time to run", span(job.ttr_s)],
    ["Failed attempts", failedAttempts(job)],
    ["Last error", job.error && h("code", {}, job.error)],
    ["Dead since", death && [moment(death.at), death.tube && ` in ${death.tube}`]],
    ["Dead reason", death && REASONS[death.reason]],
    ["Counts", counts.join(", ")],
  ]);
}

// -- the body -----------------------------------------------------------------------------------

// Return the body in each display format, starting with the most specific.
function bodyFormats(job, view) {
  if (job.base64 !== undefined) {
    const bytes = Uint8Array.from(atob(job.base64), (character) => character.charCodeAt(0));
    return { bytes, texts: { hex: () => hex(bytes) } };
  }
  const { task, json } = decodeCached(job.body, view);
  const bytes = new TextEncoder().encode(job.body);
  const texts = { text: () => job.body, hex: () => hex(bytes) };
  const decoded = { ...(task && { task: () => task }), ...(json && { json: () => json }) };
  return { bytes, texts: { ...decoded, ...texts } };
}

const FORMAT_NAMES = { task: "Task", json: "JSON", text: "Text", hex: "Bytes" };

function body(job, view) {
  const { bytes, texts } = bodyFormats(job, view);
  const formats = Object.keys(texts);
  const current = formats.includes(view.format) ? view.format : formats[0];
  const options = formats.map((format) => [format, FORMAT_NAMES[format]]);
  const choose = (format) => {
    view.format = format;
    update();
  };
  const text = texts[current]();
  return [
    choice("Body format", options, current, choose, quiet(size(bytes.length))),
    text === ""
      ? quiet("The body is empty.")
      : h("pre", { class: "body", tabindex: 0 }, text.slice(0, SHOWN_CHARACTERS)),
    text.length > SHOWN_CHARACTERS && quiet("Only the beginning is shown."),
  ];
}

function decodeCached(text, view) {
  if (view.decoded?.text !== text) {
    view.decoded = { text, task: describeTask(text), json: formatJson(text) };
  }
  return view.decoded;
}

const STRING_OR_SPACE = /("(?:[^"\\]|\\.)*")|\s+/g;

// Return indented JSON, or null if data would be lost: JavaScript changes large numbers and drops
// duplicate keys.
function formatJson(text) {
  try {
    const value = JSON.parse(text);
    const isSame = JSON.stringify(value) === text.replace(STRING_OR_SPACE, "$1");
    const isStructure = typeof value === "object" && value !== null;
    return isStructure && isSame ? JSON.stringify(value, null, 2) : null;
  } catch {
    return null;
  }
}

const BYTES_PER_LINE = 16;
const CHARACTERS_PER_BYTE = 5;

// Return a hex dump with offsets and ASCII characters.
function hex(bytes) {
  const lines = [];
  const end = Math.min(bytes.length, SHOWN_CHARACTERS / CHARACTERS_PER_BYTE);
  for (let at = 0; at < end; at += BYTES_PER_LINE) {
    const part = [...bytes.subarray(at, at + BYTES_PER_LINE)];
    const digits = part.map((byte) => byte.toString(16).padStart(2, "0")).join(" ");
    const isPrintable = (byte) => byte > 31 && byte < 127;
    const text = part.map((byte) => (isPrintable(byte) ? String.fromCharCode(byte) : "·")).join("");
    const offset = at.toString(16).padStart(6, "0");
    lines.push(`${offset}  ${digits.padEnd(BYTES_PER_LINE * 3)} ${text}`);
  }
  return lines.join("\n");
}

// -- events -------------------------------------------------------------------------------------

// Standard terms for the names of events in the API.
const EVENTS = {
  "delay-over": "delay expired",
  "given-back": "requeued",
  "cleaning-up": "cancelled, to clean up",
  "put-back": "restored",
  "timed-out": "timed out",
};

const IS_REMOVED = "The job is removed when its attempt ends.";
const CLEANS_UP = "The job is removed when its steps have cleaned up.";

// The causes of events that have no client. The default cause is a timer.
const CAUSES = {
  put: "schedule",
  cancelled: "cancel request",
  "cleaning-up": "cancel request",
  dead: "policy",
  dropped: "policy",
  expired: "policy",
  failed: "time limit",
  released: "end of the session",
  superseded: "replacement",
  "given-back": "end of the session",
};

// A wait without a timeout is a delay of more than a century.
const hasEnd = ({ time, until }) => until && new Date(until) - new Date(time) < CENTURY_MS;

function events(recent) {
  const describeCause = ({ by, what }) => by?.name ?? describeClient(by) ?? CAUSES[what] ?? "timer";
  return [
    table({
      caption: "Events",
      columns: [
        { label: "Time", cell: (event) => h("time", {}, moment(event.time)) },
        { label: "Event", cell: (event) => EVENTS[event.what] ?? event.what },
        { label: "Tube", cell: (event) => event.tube },
        { label: "By", cell: describeCause },
        { label: "Until", cell: (event) => hasEnd(event) && moment(event.until) },
      ],
      rows: [...recent.events].reverse(),
      key: (event) => `${event.entry}.${event.number}`,
      empty: "This node has no events for this job.",
    }),
    quiet(`This node's events start at log entry ${recent.known_from}.`),
  ];
}
