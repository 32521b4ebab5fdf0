// The jobs of a tube: a page of one of its queues, or the matches of a search.

import { get, path } from "./api.js";
import { isAllowed, recall, remember, state, update } from "./app.js";
import { endedTable } from "./ended.js";
import { OUTCOME_FIELD, loadRecords, recordTable } from "./finished.js";
import { count, moment, plural, span } from "./format.js";
import { h } from "./h.js";
import { matchButtons, queueButtons, queueLength, rowButtons } from "./job_actions.js";
import { findOtherMatches, otherMatches, searchHints } from "./other_matches.js";
import {
  REASONS,
  button,
  childrenBar,
  choice,
  countBuried,
  describeWorker,
  errorText,
  excerpt,
  failedAttempts,
  field,
  isPastEnd,
  isReserved,
  jobLink,
  jobMarks,
  pager,
  progressBar,
  quiet,
  readyTime,
  runningTime,
  stateMark,
  table,
  tubeLink,
} from "./parts.js";
import { BODY_BYTES, MAX_LISTED, bodyStart, continueSearch, isPattern, newSearch } from "./search.js";
import { isResultTube } from "./tasks.js";

const QUEUES = ["ready", "reserved", "delayed", "buried"];
// The lists that the node cannot search.
const UNFILTERED = ["retrying", "ended"];
const JOBS_SHOWN = 50;
// The maximum number of requests for an automatic update.
const UPDATE_STEPS = 10;
const FRESH_MS = 1500;
const TYPING_MS = 300;

// `jobState`: one of QUEUES or UNFILTERED, "dead", "all" or "finished". `page` or `search` has the
// jobs. `loading` identifies the load in progress. `deadLetters`: the number of jobs in the dead
// letter tube that came from this tube, or null if it is unknown. `filter.kind`: a kind of error.
// `others`: the matches in other states.
export const newJobList = (name) => ({
  name,
  jobState: "",
  filter: {},
  pageStarts: [""],
  page: null,
  search: null,
  others: null,
  loading: null,
  problem: "",
  deadLetters: 0,
  hasHistory: false,
  changes: "",
  checkedAt: 0,
  typingTimer: 0,
  ...recall("jobs"),
});

function rememberChoice(list) {
  const { jobState, filter, pageStarts, deadLetters, hasHistory } = list;
  const choice = { jobState, filter, pageStarts, deadLetters, hasHistory };
  if (state.view.jobs === list) remember("jobs", choice);
}

// -- loading ------------------------------------------------------------------------------------

// Load the jobs again if they may have changed. `tube` is from the last summary.
export async function updateJobs(list, tube, policy) {
  if (Date.now() - list.checkedAt < FRESH_MS) return;
  list.checkedAt = Date.now();
  list.deadLetters = await countDeadLetters(list.name, policy?.dead_letter);
  list.hasHistory = Boolean(policy?.history);
  list.jobState ||= chooseState(tube, list);
  const counts = [...QUEUES, "blocked"].map((jobState) => tube[jobState]);
  const changes = [tube.total_jobs, tube.deletes, list.deadLetters, ...counts].join(" ");
  const jobs = list.search?.jobs ?? list.page?.jobs ?? [];
  // The tube's counts do not show the progress of a job, or that it was replaced.
  const canChange = (job) => isReserved(job) || job.children || job.unique;
  const isChanged = changes !== list.changes || list.problem || jobs.some(canChange);
  const { isStopped, steps = 0 } = list.search ?? list.page ?? {};
  const isCheap = !isStopped && steps <= UPDATE_STEPS;
  if (isChanged && isCheap && !list.loading && list.pageStarts.length === 1) {
    list.changes = changes;
    reloadJobs(list);
  }
  update();
}

// Counting scans all jobs of the cluster, so it is abandoned if one step is not enough.
async function countDeadLetters(origin, name) {
  if (!name) return 0;
  if (!isAllowed("read", name)) return null;
  const step = await get(path("v1", "tubes", name, "dead"), { origin }).catch(() => null);
  return step && !step.more ? step.count : null;
}

// Return the state to show first. Listing dead jobs requires a search through all of them.
function chooseState(tube, { deadLetters, hasHistory }) {
  const total = QUEUES.reduce((sum, jobState) => sum + queueLength(tube, jobState), 0);
  const dead = tube.dead + deadLetters;
  if (total === tube.dead && dead > 0 && dead <= MAX_LISTED) return "dead";
  const idle = hasHistory ? "finished" : "ready";
  return QUEUES.find((jobState) => queueLength(tube, jobState)) ?? idle;
}

export function reloadJobs(list) {
  list.loading = null;
  if (!list.jobState) return;
  rememberChoice(list);
  const filter = getFilter(list);
  if (list.jobState === "finished") {
    load(list, loadFinished);
    return;
  }
  const isQueue = !isPattern(list.name) && [...QUEUES, ...UNFILTERED].includes(list.jobState);
  if (isQueue && !Object.keys(filter).length) {
    load(list, list.jobState === "ended" ? loadEnded : loadPage);
    return;
  }
  // The previous matches of a short search stay visible until the new ones are complete.
  const search = newSearch(list.name, list.jobState, filter);
  if (!list.search || list.search.steps > UPDATE_STEPS) list.search = search;
  runSearch(list, search);
}

// Run `loadJobs`, which must change nothing once the user has chosen other jobs or another view.
async function load(list, loadJobs) {
  const loading = (list.loading = {});
  const isWanted = () => list.loading === loading && state.view.jobs === list;
  let problem = "";
  update();
  try {
    await loadJobs(list, isWanted);
  } catch (error) {
    problem = error.name === "no-such-tube" ? "" : error.message;
  }
  if (isWanted()) Object.assign(list, { problem, loading: null });
  update();
}

async function loadPage(list, isWanted) {
  const query = { state: list.jobState, limit: JOBS_SHOWN, body_bytes: BODY_BYTES };
  const loadAfter = (after) => get(path("v1", "tubes", list.name, "jobs"), { ...query, after });
  let page = await loadAfter(list.pageStarts.at(-1));
  // The node finds reserved jobs and retries in steps, so other pages can follow an empty one.
  for (let step = 1; !page.jobs.length && page.more && step < UPDATE_STEPS; step += 1) {
    page = await loadAfter(page.after);
  }
  if (isWanted()) showPage(list, page);
}

function showPage(list, page) {
  if (isPastEnd(list.pageStarts, page.jobs, page.more)) {
    list.pageStarts = list.pageStarts.slice(0, -1);
    reloadJobs(list);
  } else {
    list.page = page;
  }
}

async function loadEnded(list, isWanted) {
  const page = await get(path("v1", "tubes", list.name, "ended"));
  if (isWanted()) list.page = page;
}

async function loadFinished(list, isWanted) {
  const after = list.pageStarts.at(-1);
  const page = await loadRecords(list.name, getFilter(list), after, JOBS_SHOWN, isWanted);
  if (isWanted()) showPage(list, page);
  await loadOthers(list, !page.jobs.length, isWanted);
}

async function loadOthers(list, isNeeded, isWanted) {
  const others = isNeeded ? await findOtherMatches(list, getFilter(list), isWanted) : null;
  if (isWanted()) list.others = others;
}

function runSearch(list, search) {
  search.isStopped = false;
  load(list, async (_, isWanted) => {
    await continueSearch(search, isWanted, () => {
      if (search.isDone || search.steps > UPDATE_STEPS) list.search = search;
      update();
    });
    if (!isWanted()) return;
    const pages = Math.ceil(search.jobs.length / JOBS_SHOWN);
    list.pageStarts = list.pageStarts.slice(0, pages || 1);
    await loadOthers(list, !pages || list.jobState === "all", isWanted);
  });
}

// Discard the jobs, and load others after `delayMs`.
function restart(list, delayMs = 0) {
  Object.assign(list, { pageStarts: [""], page: null, search: null, others: null, problem: "" });
  list.loading = {};
  clearTimeout(list.typingTimer);
  list.typingTimer = setTimeout(() => reloadJobs(list), delayMs);
  update();
}

// -- the filter ---------------------------------------------------------------------------------

const MAX_TEXT_LENGTH = 256;
const MAX_GROUP_LENGTH = 255;
const TEXT = { kind: "search", maxlength: MAX_TEXT_LENGTH, autocomplete: "off" };
const FIELDS = [
  { name: "body", label: "Body contains", ...TEXT },
  { name: "error", label: "Error contains", ...TEXT },
  { name: "header", label: "Header", placeholder: "name=value", ...TEXT },
  { name: "group", label: "Group", ...TEXT, maxlength: MAX_GROUP_LENGTH },
];
const PARENT_FIELD = { name: "parent", label: "Parent ID", kind: "number", min: 1 };
const DEATH_FIELDS = [
  { name: "origin", label: "Source tube", list: "origins", ...TEXT },
  { name: "from", label: "Dead since", kind: "datetime-local" },
  { name: "before", label: "Dead before", kind: "datetime-local" },
];

const hasDeathFields = ({ jobState }) => jobState === "dead" || jobState === "buried";

function getFields(list) {
  if (UNFILTERED.includes(list.jobState)) return [];
  if (list.jobState === "finished") return [OUTCOME_FIELD, ...FIELDS];
  const fields = [...FIELDS, PARENT_FIELD];
  return hasDeathFields(list) ? [...fields, ...DEATH_FIELDS] : fields;
}

// Remove the spaces around a pasted text. A group is matched exactly, because it can have them.
function trimInput(name, value) {
  if (typeof value !== "string" || name === "group") return value;
  return name === "header" ? value.replace(/\s*=\s*/, "=").trim() : value.trim();
}

// Return the values of the visible fields that are not empty.
function getFilter(list) {
  const names = ["kind", ...getFields(list).map(({ name }) => name)];
  const pairs = names.map((name) => [name, trimInput(name, list.filter[name])]);
  return Object.fromEntries(pairs.filter(([, value]) => value));
}

function showMatches(list, jobState, filter) {
  Object.assign(list, { jobState, filter });
  restart(list);
  const heading = document.getElementById("jobs");
  heading.focus({ preventScroll: true });
  heading.scrollIntoView();
}

export const showGroup = (list, group) => showMatches(list, "all", { group });
export const showErrorKind = (list, kind) => showMatches(list, "dead", { kind });

function filterForm(list, jobs) {
  const change = (values, delayMs) => {
    Object.assign(list.filter, values);
    restart(list, delayMs);
  };
  const input = ({ name, ...item }) => field({
    ...item,
    name: `filter-${name}`,
    value: list.filter[name] ?? "",
    oninput: (value) => change({ [name]: value }, TYPING_MS),
  });
  const origins = new Set(jobs.map((job) => job.death?.tube).filter(Boolean));
  return h(
    "div",
    { key: "filter", class: "filters job-filter", role: "search", "aria-label": "Job filter" },
    getFields(list).map(input),
    hasDeathFields(list) && [
      h("datalist", { id: "origins" }, [...origins].map((value) => h("option", { value }))),
      button("Yesterday", () => change({ from: midnight(1), before: midnight(0) })),
    ],
    list.filter.kind && h(
      "p",
      { class: "buttons kind-filter" },
      h("span", {}, "Only with the error ", h("code", {}, list.filter.kind.title)),
      button("Show all errors", () => change({ kind: null })),
    ),
  );
}

// Return the start of a day in local time, as the value of an input.
function midnight(daysAgo) {
  const date = new Date();
  date.setDate(date.getDate() - daysAgo);
  const month = String(date.getMonth() + 1).padStart(2, "0");
  const day = String(date.getDate()).padStart(2, "0");
  return `${date.getFullYear()}-${month}-${day}T00:00`;
}

// -- drawing ------------------------------------------------------------------------------------

// Return the states with their labels. `tube` is null for a pattern.
function listStates(tube, { deadLetters, hasHistory }) {
  if (!tube) return [...QUEUES, "dead", "all", "finished"].map((name) => [name, name]);
  const blocked = (name) => (
    name === "ready" && tube.blocked ? `, blocked ${count(tube.blocked)}` : ""
  );
  const total = (name) => (name === "buried" ? countBuried(tube) : tube[name]);
  return [
    ...QUEUES.map((name) => [name, `${name} ${count(total(name))}${blocked(name)}`]),
    ["dead", deadLetters === null ? "dead" : `dead ${count(tube.dead + deadLetters)}`],
    ["all", "all"],
    ["retrying", "waiting for a retry"],
    hasHistory ? ["finished", "finished"] : ["ended", "recently ended"],
  ];
}

export function jobList(tube, list) {
  const { jobState, page, problem, search } = list;
  const options = listStates(tube, list);
  const choose = (name) => {
    list.jobState = name;
    list.filter.kind = null;
    restart(list);
  };
  return h(
    "section",
    { key: "jobs", "aria-label": "Jobs" },
    choice("State", options, jobState, choose, button("Refresh", () => reloadJobs(list))),
    !UNFILTERED.includes(jobState) && filterForm(list, search?.jobs ?? page?.jobs ?? []),
    problem && errorText(`Cannot load the jobs. ${problem}`),
    search ? matches(list) : page ? queuePage(tube, list) : !problem && quiet("Loading …"),
    otherMatches(list, choose),
    isWithoutMatch(list) && searchHints(list, getFilter(list)),
  );
}

function isWithoutMatch({ search, page, others }) {
  const jobs = search ? search.isDone && search.jobs : page?.jobs;
  return jobs?.length === 0 && !others?.records?.jobs?.length;
}

function queuePage(tube, list) {
  const { jobState, page, pageStarts } = list;
  if (jobState === "ended") return endedTable(page.jobs);
  const go = (starts) => {
    list.pageStarts = starts;
    page.more = false; // until the page has arrived
    reloadJobs(list);
  };
  const pages = pager({ pageStarts, next: page.more && page.after, go });
  if (jobState === "finished") {
    return [recordTable(list.name, page.jobs, "No finished job matches."), pages];
  }
  return [
    jobState === "buried" && tube.dead_buried > 0 &&
      quiet("This list also has the dead jobs that have stayed in this tube."),
    queueButtons(tube, jobState),
    jobTable(list, page.jobs, page.more ? "No jobs on this page." : `No ${jobState} jobs.`),
    pages,
  ];
}

// Under "all", the finished jobs have their own table.
const describeMatch = ({ jobState, hasHistory }) => (
  jobState === "all" && hasHistory ? "unfinished job" : "job"
);

function matches(list) {
  const { pageStarts, search } = list;
  const start = (pageStarts.length - 1) * JOBS_SHOWN;
  const end = start + JOBS_SHOWN;
  const go = (starts) => {
    list.pageStarts = starts;
    rememberChoice(list);
    update();
  };
  const isRunning = !search.isDone && list.loading !== null;
  const empty = `No ${describeMatch(list)} matches${search.isDone ? "" : " so far"}.`;
  return [
    searchStatus(list, isRunning),
    !isRunning && matchButtons(search),
    jobTable(list, search.jobs.slice(start, end), empty),
    pager({ pageStarts, next: end < search.jobs.length && end, go }),
    search.matches.length > search.jobs.length &&
      quiet(`The first ${count(search.jobs.length)} jobs are listed. Actions apply to all.`),
  ];
}

function searchStatus(list, isRunning) {
  const { search } = list;
  const subject = describeMatch(list);
  const found = plural(search.matches.length, `${subject} matches`, `${subject}s match`);
  const stop = () => {
    search.isStopped = true;
    list.loading = null;
    update();
  };
  const position = search.after ? ` up to job #${search.after}` : "";
  const text = search.isDone
    ? `${found}.`
    : `${isRunning ? "Searching" : "The search is incomplete"}: ${found}${position}.`;
  return h(
    "p",
    { key: "status", class: "buttons" },
    isRunning && h("progress", { key: "bar", "aria-label": "Search in progress" }),
    !search.isDone && (isRunning
      ? button("Stop", stop, { key: "toggle" })
      : button("Continue", () => runSearch(list, search), { key: "toggle" })),
    h("span", { key: "text", role: "status" }, text),
  );
}

// A column with `has` is shown only if one of the jobs has a value for it.
function columns({ name, jobState }) {
  const marks = (job) => [
    jobState === "all" && stateMark(job),
    jobMarks(jobState === "dead" ? { ...job, death: null } : job),
  ];
  const lastError = ({ error, death }) => error ?? (death && REASONS[death.reason]);
  const time = (text) => text && h("time", {}, moment(text));
  const onlyFor = (...states) => () => states.includes(jobState);
  const isQueued = onlyFor("ready", "delayed");
  const hasDelay = (job) => (
    jobState !== "retrying" && job.state === "delayed" && job.left_s !== null &&
    !job.waits_for && !isResultTube(name)
  );
  return [
    { label: "Job", cell: (job) => [jobLink(job.id), marks(job)] },
    { label: "Body", cell: bodyStart },
    { label: "Group", has: (job) => job.group, cell: (job) => excerpt(job.group) },
    { label: "Unique key", has: (job) => job.unique, cell: (job) => excerpt(job.unique) },
    { label: "Parent", has: (job) => job.parent, cell: ({ parent }) => parent && jobLink(parent) },
    { label: "Children", has: (job) => job.children, cell: childrenBar },
    {
      label: isPattern(name) ? "Tube" : "Now in",
      has: (job) => job.tube !== name,
      cell: (job) => tubeLink(job.tube),
    },
    {
      label: "Source tube",
      has: ({ death }) => death?.tube && death.tube !== name,
      cell: ({ death }) => death?.tube && tubeLink(death.tube),
    },
    { label: "Age", has: isQueued, number: true, cell: (job) => span(job.age_s) },
    { label: "Priority", has: isQueued, number: true, cell: (job) => job.priority },
    {
      label: "Ready in",
      has: hasDelay,
      number: true,
      cell: (job) => (hasDelay(job) ? readyTime(job) : "–"),
    },
    {
      label: "Next attempt",
      has: onlyFor("retrying"),
      number: true,
      cell: (job) => `in ${span(job.left_s)}`,
    },
    { label: "Buried", has: onlyFor("buried"), cell: (job) => time(job.buried_at) },
    { label: "Dead since", has: onlyFor("dead"), cell: ({ death }) => time(death?.at) },
    { label: "Worker", has: isReserved, cell: (job) => excerpt(describeWorker(job)) },
    { label: "Running", has: isReserved, number: true, cell: runningTime },
    { label: "Progress", has: (job) => job.progress !== null, cell: progressBar },
    {
      label: "Expires in",
      title: "The remaining time to run",
      has: onlyFor("reserved"),
      number: true,
      cell: (job) => span(job.left_s),
    },
    { label: "Failed attempts", has: failedAttempts, number: true, cell: failedAttempts },
    { label: "Last error", has: lastError, cell: (job) => excerpt(lastError(job)) },
    { label: "Actions", has: (job) => isAllowed("manage", job.tube), cell: rowButtons },
  ];
}

function jobTable(list, rows, empty) {
  return h("div", { key: "table", class: "jobs" }, table({
    caption: `${list.jobState} jobs`,
    columns: columns(list).filter(({ has }) => !has || rows.some(has)),
    rows,
    key: (job) => job.id,
    empty,
  }));
}
