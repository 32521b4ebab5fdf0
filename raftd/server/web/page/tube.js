// One tube: a diagnosis, its charts and errors, its jobs by state, its workers and its policy.

import { openDialog } from "./actions.js";
import { call, get, path } from "./api.js";
import { isAllowed, state, update } from "./app.js";
import { symptomList } from "./attention.js";
import { spark } from "./charts.js";
import { diagnosis } from "./diagnosis.js";
import { errorSection, newErrorList, updateErrors } from "./errors.js";
import {
  count,
  pauseLength,
  perSecond,
  percent,
  rate,
  roughSpan,
  shortSpan,
  size,
} from "./format.js";
import { groupTable, newGroupList, updateGroups } from "./groups.js";
import { h } from "./h.js";
import { chartSection, newCharts, updateCharts } from "./series.js";
import { jobList, newJobList, reloadJobs, updateJobs } from "./job_list.js";
import {
  actionButton,
  button,
  countBuried,
  describeClient,
  jobLink,
  mark,
  quiet,
  readyTiles,
  table,
  tile,
} from "./parts.js";
import { policySection } from "./policy.js";
import { askPut } from "./put.js";
import { isResultTube } from "./tasks.js";

// As in beanstalkd.
const TUBE_NAME = /^[A-Za-z0-9+/;.$_()][A-Za-z0-9+/;.$_()-]{0,199}$/;

const CHARTS = [
  ["Jobs per second", perSecond, { added: "new", completed: "completed" }],
  ["Ready jobs", rate, { ready: "ready or blocked" }],
  ["Running time", roughSpan, { run_p50_s: "median", run_p95_s: "p95" }],
  ["Waiting time", roughSpan, { wait_p50_s: "median", wait_p95_s: "p95" }],
  ["Failed attempts", percent, { failed_share: "share" }],
];

// `cause`: the section that the overview has linked to, which comes first.
export function tubeView(name, cause) {
  const view = {
    title: name,
    name,
    policy: undefined,
    jobs: newJobList(name),
    groups: newGroupList(name),
    errors: newErrorList(name),
    charts: newCharts(path("v1", "tubes", name, "series")),
  };
  const isName = TUBE_NAME.test(name);
  view.watch = () => (isName ? { tube: name } : {});
  view.reload = () => reloadJobs(view.jobs);
  view.summaryReceived = (summary) => {
    reloadChanges(view, summary.tube?.tube);
    if (!isName || isResultTube(name) || !isAllowed("read", name)) return;
    updateCharts(view.charts, summary);
    updateErrors(view.errors);
  };
  view.render = () => {
    if (!isName) return [h("h1", {}, name), quiet("Invalid tube name.")];
    const row = state.summary?.tube;
    const tube = row?.tube;
    const pauseText = tube?.pause_left_s > 0 && `paused ${pauseLength(tube)}`;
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
        // The node remembers the past of a tube that has become empty.
        view.charts.series?.added.some(Boolean) && chartSection(view.charts, CHARTS),
        errorSection(view.errors, null, null, cause === "errors"),
      ];
    }
    if (isResultTube(name)) return [heading, storedResults(tube, view.jobs)];
    const { policy, jobs, groups } = view;
    const findings = diagnosis(row, policy?.policy, jobs.deadLetters, groups.groups);
    const sections = [
      ["errors", errorSection(view.errors, tube, jobs, cause === "errors")],
      ["groups", groupTable(groups, jobs)],
      ["charts", chartSection(view.charts, CHARTS)],
    ];
    return [
      heading,
      symptomList(row.symptoms),
      sections.map(([key, section]) => key === cause && section),
      h(
        "section",
        { key: "diagnosis", "aria-label": "Diagnosis", class: "diagnosis" },
        h("ul", {}, findings.map((text) => h("li", { key: text }, text))),
      ),
      tiles(row, view.jobs.deadLetters),
      actions(tube),
      sections.map(([key, section]) => key !== cause && section),
      h("h2", { key: "jobs-title", id: "jobs", tabindex: -1 }, "Jobs"),
      jobList(tube, view.jobs),
      row.workers > 0 && [h("h2", {}, "Workers"), workerTable(row)],
      h("h2", {}, "Policy"),
      policySection(view),
    ];
  };
  return view;
}

function storedResults(tube, jobs) {
  return [
    quiet("This tube stores the results of tasks as delayed jobs until they expire. It needs no " +
      "workers."),
    h("div", { class: "tiles" }, tile("Results", tube.delayed), tile("Size", size(tube.bytes))),
    h("p", { class: "buttons" }, findButton(tube.name)),
    jobList(tube, jobs),
  ];
}

// Load the policy, the groups and the jobs again if `tube` shows that they have changed.
async function reloadChanges(view, tube) {
  if ((tube?.policy_version ?? 0) !== (view.policy?.version ?? 0)) await loadPolicy(view);
  else view.policy ??= null;
  if (!tube) return;
  updateGroups(view.groups, tube);
  updateJobs(view.jobs, tube, view.policy?.policy);
}

async function loadPolicy(view) {
  try {
    view.policy = await get(path("v1", "tubes", view.name, "policy"));
  } catch {
    view.policy = null;
  }
  update();
}

function tiles({ tube, workers }, deadLetters) {
  const { recent } = tube;
  const attempts = recent.completed + recent.failed;
  const points = state.points.get(tube.name) ?? [];
  const trend = (index, label) => [
    "per second ",
    spark(points.map((point) => point[index]), `${label} jobs in the last minutes`),
  ];
  return h(
    "div",
    { key: "tiles", class: "tiles" },
    readyTiles(tube),
    tile("Reserved", tube.reserved),
    tile("Delayed", tube.delayed),
    tile("Buried", countBuried(tube)),
    tile("Dead", tube.dead, deadLetters > 0 && `and ${count(deadLetters)} elsewhere`),
    tile("Oldest ready", shortSpan(tube.oldest_s)),
    tile("In", rate(tube.in_per_s), trend(0, "new")),
    tile("Out", rate(tube.out_per_s), trend(1, "removed")),
    tile("Failed", percent(recent.failed_share), `of ${count(attempts)} in 5 min`),
    tile("Median wait", roughSpan(recent.wait_p50_s), `p95 ${roughSpan(recent.wait_p95_s)}`),
    tile("Median run", roughSpan(recent.run_p50_s), `p95 ${roughSpan(recent.run_p95_s)}`),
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
  return h(
    "p",
    { key: "actions", class: "buttons" },
    putButton(name),
    findButton(name),
    canManage && [
      tube.pause_left_s > 0
        ? actionButton("Resume", `Resume ${name}`, () => resume(name), { class: "main" })
        : button("Pause …", () => askPause(name)),
      tube.is_topic && button("Delete tube …", () => remove(name), { class: "dangerous" }),
    ],
  );
}

function putButton(name) {
  return isAllowed("put", name) && button("Put a job …", () => askPut(name));
}

const findButton = (name) => button("Find by unique key …", () => askUniqueKey(name));

function askUniqueKey(name) {
  openDialog({
    title: `Find a job in ${name}`,
    verb: "Find job",
    fields: [{ name: "key", label: "Unique key", required: true }],
    act: async ({ key }) => {
      const { id } = await get(path("v1", "tubes", name, "unique"), { key, history: true });
      location.hash = `#/job/${id}`;
    },
  });
}

async function resume(name) {
  await call("POST", path("v1", "tubes", name, "resume"));
  return `Resumed ${name}.`;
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
        hint: "Default: until the tube is resumed",
      },
    ],
    act: async ({ seconds }) => {
      const body = seconds ? { seconds: Number(seconds) } : {};
      const tube = await call("POST", path("v1", "tubes", name, "pause"), body);
      return `Paused ${name} ${pauseLength(tube)}.`;
    },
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
