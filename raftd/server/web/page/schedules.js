// Scheduled jobs.

import { openDialog } from "./actions.js";
import { call, get, path } from "./api.js";
import { isAllowed, update } from "./app.js";
import { count, moment } from "./format.js";
import { h } from "./h.js";
import {
  actionButton,
  button,
  errorText,
  jobLink,
  mark,
  noneFound,
  pager,
  quiet,
  table,
  tubeLink,
} from "./parts.js";

const PAGE_SIZE = 100;
const FRESH_MS = 5000;

export function schedulesView() {
  const view = { title: "Schedules", page: null, pageStarts: [""], problem: "", loadedAt: 0 };
  view.summaryReceived = () => {
    if (Date.now() - view.loadedAt > FRESH_MS) view.reload();
  };
  view.reload = async () => {
    view.loadedAt = Date.now();
    const { pageStarts } = view;
    try {
      const page = await get("/v1/schedules", { after: pageStarts.at(-1), limit: PAGE_SIZE });
      // The user may have moved to another page.
      if (pageStarts === view.pageStarts) Object.assign(view, { page, problem: "" });
    } catch (problem) {
      view.problem = problem.message;
    }
    update();
  };
  const go = (pageStarts) => {
    view.pageStarts = pageStarts;
    view.page.more = false; // until the page has arrived
    view.reload();
  };
  view.render = () => {
    const { page, pageStarts, problem } = view;
    return [
      h("h1", {}, "Schedules"),
      problem && errorText(problem),
      !page
        ? quiet("Loading …")
        : [
            table({
              caption: "Schedules",
              columns: COLUMNS,
              rows: page.schedules,
              key: (entry) => entry.name,
              empty: `${noneFound("No schedules")} Create one with “raftd schedule add”.`,
            }),
            pager({ pageStarts, next: page.more && page.schedules.at(-1).name, go }),
          ],
      h("p", {}, button("Refresh", view.reload)),
    ];
  };
  return view;
}

function rule({ cron, zone, every_s: every, at }) {
  if (cron) return [h("code", {}, cron), zone ? ` in ${zone}` : ""];
  return every ? `every ${count(every)} s` : `once, ${moment(at)}`;
}

function lastRun({ last, last_job: job }) {
  return last ? [moment(last), " ", job && jobLink(job)] : "never";
}

const COLUMNS = [
  { label: "Schedule", cell: (entry) => [entry.name, entry.is_paused && mark("paused", "warn")] },
  { label: "Rule", cell: (entry) => rule(entry.schedule) },
  { label: "Tube", cell: (entry) => tubeLink(entry.schedule.tube) },
  {
    label: "Next run (local time)",
    cell: (entry) => (entry.is_paused ? "paused" : moment(entry.next)),
  },
  { label: "Last run", cell: lastRun },
  { label: "Runs", number: true, cell: (entry) => count(entry.put) },
  { label: "Skipped", number: true, cell: (entry) => count(entry.skipped) },
  { label: "Actions", cell: actions },
];

function actions({ name, schedule: { tube }, is_paused: isPaused }) {
  if (!isAllowed("put", tube) || !isAllowed("manage", tube)) return "";
  const schedulePath = path("v1", "schedules", name);
  const run = async () => {
    const { ids } = await call("POST", `${schedulePath}/run`);
    return `Job ${ids[0]} created.`;
  };
  const pause = async () => {
    await call("POST", `${schedulePath}/pause`, { paused: !isPaused });
    return `${isPaused ? "Resumed" : "Paused"} ${name}.`;
  };
  const remove = () => openDialog({
    title: `Remove schedule ${name}?`,
    text: "Existing jobs are not affected.",
    verb: "Remove",
    isDangerous: true,
    act: async () => {
      await call("DELETE", schedulePath);
      return `Removed ${name}.`;
    },
  });
  const pauseVerb = isPaused ? "Resume" : "Pause";
  return h(
    "span",
    { class: "buttons" },
    actionButton("Run now", `Run ${name}`, run),
    actionButton(pauseVerb, `${pauseVerb} ${name}`, pause),
    button("Remove …", remove, { class: "dangerous" }),
  );
}
