// One tube: a diagnosis, its jobs by state, its workers and its policy.

import { call, get, path } from "./api.js";
import { isAllowed, openDialog, runAction, state, update } from "./app.js";
import { spark } from "./charts.js";
import { deadJobs, newSelection } from "./dead.js";
import { diagnosis } from "./diagnosis.js";
import { count, moment, plural, rate, shortSpan, size, span } from "./format.js";
import { h } from "./h.js";
import {
  REASONS,
  button,
  choice,
  describeClient,
  errorText,
  failedAttempts,
  jobLink,
  mark,
  pager,
  quiet,
  table,
  tile,
  tubeLink,
} from "./parts.js";
import { policySection } from "./policy.js";

const STATES = ["ready", "reserved", "delayed", "buried"];
// As in beanstalkd.
const TUBE_NAME = /^[A-Za-z0-9+/;.$_()][A-Za-z0-9+/;.$_()-]{0,199}$/;
const JOBS_SHOWN = 50;
const SEARCH_STEPS = 10;
const FRESH_MS = 2000;

export function tubeView(name) {
  const view = {
    title: name,
    name,
    policy: undefined,
    jobState: "",
    pageStarts: [""],
    jobs: null,
    problem: "",
    selection: newSelection(),
    changes: "",
    loadedAt: 0,
  };
  const isName = TUBE_NAME.test(name);
  view.watch = () => (isName ? { tube: name } : {});
  view.reload = () => view.jobState && loadJobs(view);
  view.summaryReceived = ({ tube: row }) => reloadChanges(view, row?.tube);
  view.render = () => {
    if (!isName) return [h("h1", {}, name), quiet("Invalid tube name.")];
    const row = state.summary?.tube;
    const tube = row?.tube;
    const pauseText = tube?.pause_left_s > 0 && `paused for ${span(tube.pause_left_s)}`;
    const heading = h("h1", {}, name, pauseText && mark(pauseText, "warn"));
    if (row === undefined) return [heading, quiet("Loading …")];
    if (!tube) {
      return [
        heading,
        quiet(
          "The tube does not exist, or you cannot read it. Empty tubes are removed unless they " +
            "were declared.",
        ),
        h("p", { class: "buttons" }, putButton(name)),
      ];
    }
    const findings = diagnosis(row, view.policy?.policy);
    const origins = (view.jobs?.jobs ?? []).map((job) => job.death?.tube).filter(Boolean);
    return [
      heading,
      h(
        "section",
        { "aria-label": "Diagnosis", class: "diagnosis" },
        h("ul", {}, findings.map((text) => h("li", { key: text }, text))),
      ),
      tiles(row),
      actions(tube),
      deadJobs(tube, view.selection, [...new Set(origins)]),
      h("h2", {}, "Jobs"),
      jobs(tube, view),
      row.workers > 0 && [h("h2", {}, "Workers"), workerTable(row)],
      h("h2", {}, "Policy"),
      policySection(view),
    ];
  };
  return view;
}

// Load the policy and the jobs again if `tube` shows that they have changed.
function reloadChanges(view, tube) {
  if ((tube?.policy_version ?? 0) !== (view.policy?.version ?? 0)) loadPolicy(view);
  else view.policy ??= null;
  if (!tube) return;
  const counts = STATES.map((jobState) => tube[jobState]);
  view.jobState ||= STATES[counts.findIndex(Boolean)] ?? "ready";
  const changes = [tube.total_jobs, tube.deletes, ...counts].join(" ");
  const isChanged = changes !== view.changes || view.problem;
  const isFirstPage = view.pageStarts.length === 1;
  if (isChanged && isFirstPage && Date.now() - view.loadedAt > FRESH_MS) {
    view.changes = changes;
    loadJobs(view);
  }
}

async function loadPolicy(view) {
  try {
    view.policy = await get(path("v1", "tubes", view.name, "policy"));
  } catch {
    view.policy = null;
  }
  update();
}

async function loadJobs(view) {
  view.loadedAt = Date.now();
  const { jobState, pageStarts } = view;
  // The user may choose another list meanwhile.
  const isWanted = () => view.jobState === jobState && view.pageStarts === pageStarts;
  const load = (after) => (
    get(path("v1", "tubes", view.name, "jobs"), { state: jobState, after, limit: JOBS_SHOWN })
  );
  try {
    let jobs = await load(pageStarts.at(-1));
    // The node searches for reserved jobs in steps, so an empty page can be followed by others.
    for (let step = 1; !jobs.jobs.length && jobs.more && step < SEARCH_STEPS; step += 1) {
      jobs = await load(jobs.after);
    }
    if (isWanted()) Object.assign(view, { jobs, problem: "" });
  } catch (problem) {
    if (!isWanted()) return;
    view.jobs = null;
    view.problem = problem.name === "no-such-tube" ? "" : problem.message;
  }
  update();
}

function tiles({ tube, workers }) {
  const points = state.points.get(tube.name) ?? [];
  const trend = (index, label) => [
    "per second ",
    spark(points.map((point) => point[index]), `${label} jobs in the last five minutes`),
  ];
  return h(
    "div",
    { class: "tiles" },
    tile("Ready", tube.ready, `${count(tube.urgent)} urgent`),
    tile("Reserved", tube.reserved),
    tile("Delayed", tube.delayed),
    tile("Buried", tube.buried),
    tile("Dead", tube.dead),
    tile("Oldest ready", shortSpan(tube.oldest_s)),
    tile("In", rate(tube.in_per_s), trend(0, "new")),
    tile("Out", rate(tube.out_per_s), trend(1, "removed")),
    tile("Workers", workers, `${count(tube.waiting)} idle`),
    tile("Size", size(tube.bytes)),
  );
}

function workerTable({ workers, worker_list: rows }) {
  const connection = ({ connected_to: node }) => (
    node ? `node ${node}` : mark("not connected", "warn")
  );
  const columns = [
    { label: "Worker", cell: (worker) => worker.name || describeClient(worker) },
    rows.some((worker) => worker.user) && { label: "User", cell: (worker) => worker.user },
    { label: "Reserved", number: true, cell: (worker) => count(worker.reserved) },
    { label: "Oldest job", cell: ({ oldest_job: id }) => id && jobLink(id) },
    { label: "Connection", cell: connection },
  ].filter(Boolean);
  return [
    rows.length > 0 && table({ caption: "Workers", columns, rows, key: describeClient }),
    workers > rows.length &&
      quiet(`Showing ${rows.length} of ${count(workers)}. HTTP reservations are not listed.`),
  ];
}

// -- actions ------------------------------------------------------------------------------------

function actions(tube) {
  const { name } = tube;
  const canManage = isAllowed("manage", name);
  if (!canManage && !isAllowed("put", name)) return null;
  const resume = () => runAction(`Resume ${name}`, pause(name, 0));
  return h(
    "p",
    { class: "buttons" },
    putButton(name),
    canManage && [
      tube.pause_left_s > 0
        ? button("Resume", resume, { class: "main" })
        : button("Pause …", () => askPause(name)),
      tube.is_topic && button("Delete tube …", () => remove(name), { class: "dangerous" }),
    ],
  );
}

function putButton(name) {
  return isAllowed("put", name) && button("Put a job …", () => put(name));
}

const MAX_PRIORITY = 2 ** 32 - 1;

function put(name) {
  openDialog({
    title: `Put a job into ${name}`,
    verb: "Put job",
    fields: [
      { name: "body", label: "Body", kind: "area" },
      { name: "delay_s", label: "Delay (seconds)", kind: "number", min: 0, value: "0" },
      {
        name: "priority",
        label: "Priority (0 is the highest)",
        kind: "number",
        min: 0,
        max: MAX_PRIORITY,
        hint: "Default: the policy's value, or 65536",
      },
      {
        name: "ttr_s",
        label: "Time to run (seconds)",
        kind: "number",
        min: 1,
        hint: "Default: the policy's value, or 60",
      },
    ],
    act: async ({ body, ...numbers }) => {
      const job = { body };
      for (const [key, value] of Object.entries(numbers)) if (value) job[key] = Number(value);
      const { ids } = await call("POST", path("v1", "tubes", name, "jobs"), job);
      return `Job ${ids[0]} created.`;
    },
  });
}

// The maximum number of jobs in one request.
const MAX_KICKED = 500;

function kick(tube, jobState) {
  const available = tube[jobState];
  openDialog({
    title: `Kick ${jobState} jobs of ${tube.name}?`,
    text: `Jobs are kicked in queue order. The tube has ${plural(available, `${jobState} job`)}.`,
    verb: "Kick jobs",
    fields: [
      {
        name: "count",
        label: "Number of jobs",
        kind: "number",
        min: 1,
        value: String(available),
        required: true,
      },
    ],
    hasSteps: true,
    act: async (values, dialog) => {
      const wanted = Number(values.count);
      let kicked = 0;
      while (kicked < wanted && !dialog.isStopped) {
        const step = { state: jobState, count: Math.min(wanted - kicked, MAX_KICKED) };
        const result = await call("POST", path("v1", "tubes", tube.name, "kick"), step);
        if (!result.kicked) break; // no jobs are left; a step can kick fewer than requested
        kicked += result.kicked;
        dialog.progress = `${count(kicked)} of ${count(wanted)} kicked`;
        update();
      }
      return `Kicked ${plural(kicked, "job")}.`;
    },
  });
}

async function pause(name, seconds) {
  await call("POST", path("v1", "tubes", name, "pause"), { seconds });
  return seconds ? `Paused ${name} for ${span(seconds)}.` : `Resumed ${name}.`;
}

function askPause(name) {
  openDialog({
    title: `Pause ${name}?`,
    text: "Workers cannot reserve jobs during the pause. Reserved and new jobs are not affected.",
    verb: "Pause tube",
    fields: [
      {
        name: "seconds",
        label: "Duration (seconds)",
        kind: "number",
        min: 1,
        value: "3600",
        required: true,
      },
    ],
    act: ({ seconds }) => pause(name, Number(seconds)),
  });
}

function remove(name) {
  openDialog({
    title: `Delete tube ${name}?`,
    text: "The tube must be empty. It is removed once no client is using it.",
    verb: "Delete",
    isDangerous: true,
    act: async () => {
      await call("DELETE", path("v1", "tubes", name));
      return `Deleted ${name}.`;
    },
  });
}

// -- jobs ---------------------------------------------------------------------------------------

// The columns that only jobs in this state have.
const STATE_COLUMNS = {
  ready: [],
  reserved: [{ label: "Remaining time", number: true, cell: (job) => span(job.left_s) }],
  delayed: [{ label: "Ready in", number: true, cell: (job) => span(job.left_s) }],
  buried: [{ label: "Buried", cell: (job) => job.buried_at && moment(job.buried_at) }],
};
const DEATH_COLUMNS = [
  { label: "Dead since", cell: ({ death }) => death && moment(death.at) },
  { label: "Source tube", cell: ({ death }) => death?.tube && tubeLink(death.tube) },
];

function columns(jobState, hasDeadJobs) {
  return [
    { label: "Job", cell: (job) => [jobLink(job.id), job.death && mark("dead", "problem")] },
    { label: "Created", cell: (job) => `${span(job.age_s)} ago` },
    { label: "Priority", number: true, cell: (job) => job.priority },
    ...(hasDeadJobs ? DEATH_COLUMNS : []),
    ...STATE_COLUMNS[jobState],
    { label: "Failed attempts", number: true, cell: failedAttempts },
    { label: "Last error", cell: ({ error, death }) => error ?? (death && REASONS[death.reason]) },
  ];
}

function jobs(tube, view) {
  const { jobState, jobs: page, pageStarts, problem } = view;
  const options = STATES.map((name) => [name, `${name} ${count(tube[name])}`]);
  const choose = (name) => {
    Object.assign(view, { jobState: name, pageStarts: [""], jobs: null });
    loadJobs(view);
  };
  const go = (starts) => {
    view.pageStarts = starts;
    page.more = false; // until the page has arrived
    loadJobs(view);
  };
  const refresh = button("Refresh", () => loadJobs(view));
  const canChange = jobState !== "reserved" && tube[jobState] > 0 && isAllowed("manage", tube.name);
  return [
    choice("State", options, jobState, choose, refresh),
    canChange && h(
      "p",
      { class: "buttons" },
      jobState !== "ready" && button(`Kick ${jobState} jobs …`, () => kick(tube, jobState)),
      button(`Delete all ${jobState} jobs …`, () => clear(tube, view), { class: "dangerous" }),
    ),
    problem && errorText(`Cannot load the jobs. ${problem}`),
    page && [
      table({
        caption: `${jobState} jobs`,
        columns: columns(jobState, page.jobs.some((job) => job.death)),
        rows: page.jobs,
        key: (job) => job.id,
        empty: page.more ? "No jobs on this page." : `No ${jobState} jobs.`,
      }),
      pager({ pageStarts, next: page.more && page.after, go }),
    ],
  ];
}

function clear(tube, { jobState }) {
  const total = tube[jobState];
  openDialog({
    title: `Delete all ${jobState} jobs?`,
    text: `${plural(total, "job is", "jobs are")} deleted permanently, along with any new ones.`,
    verb: `Delete ${count(total)}`,
    isDangerous: true,
    hasSteps: true,
    act: async (values, dialog) => {
      const body = { state: jobState, after: 0 };
      let done = 0;
      for (let more = true; more && !dialog.isStopped; update()) {
        const step = await call("POST", path("v1", "tubes", tube.name, "clear"), body);
        done += step.done;
        body.after = step.after;
        more = step.more;
        dialog.progress = `${count(done)} of ${count(total)} done`;
      }
      return `Deleted ${plural(done, "job")}.`;
    },
  });
}
