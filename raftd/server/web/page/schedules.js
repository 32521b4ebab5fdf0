// Scheduled jobs.

import { openDialog } from "./actions.js";
import { call, get, path } from "./api.js";
import { isAllowed } from "./app.js";
import { count, exactSpan, moment } from "./format.js";
import { h } from "./h.js";
import { newPagedList, pagedList, reloadList, updateList } from "./paged_list.js";
import { actionButton, button, jobLink, mark, noneFound, table, tubeLink } from "./parts.js";

const PAGE_SIZE = 100;
const FRESH_MS = 5000;

export function schedulesView() {
  const list = newPagedList("schedules", loadPage, FRESH_MS);
  return {
    title: "Schedules",
    summaryReceived: () => updateList(list),
    reload: () => reloadList(list),
    render: () => [
      h("h1", {}, "Schedules"),
      pagedList(list, (rows) => table({
        caption: "Schedules",
        columns: COLUMNS,
        rows,
        key: (entry) => entry.name,
        empty: `${noneFound("No schedules")} Create one with “raftd schedule add”.`,
      })),
      h("p", { key: "refresh" }, button("Refresh", () => reloadList(list))),
    ],
  };
}

async function loadPage(after) {
  const { schedules: rows, more } = await get("/v1/schedules", { after, limit: PAGE_SIZE });
  return { rows, next: more && rows.at(-1).name };
}

function rule({ cron, zone, every_s: every, at }) {
  if (cron) return [h("code", {}, cron), zone ? ` in ${zone}` : ""];
  return every ? `every ${exactSpan(every)}` : `once, ${moment(at)}`;
}

const COLUMNS = [
  { label: "Schedule", cell: (entry) => [entry.name, entry.is_paused && mark("paused", "warn")] },
  { label: "Rule", cell: (entry) => rule(entry.schedule) },
  { label: "Tube", cell: (entry) => tubeLink(entry.schedule.tube) },
  {
    label: "Next run (local time)",
    cell: (entry) => (entry.is_paused ? "paused" : moment(entry.next)),
  },
  {
    label: "Last due",
    title: "the last scheduled time, even if that run was skipped",
    cell: (entry) => moment(entry.last),
  },
  { label: "Last job", cell: ({ last_job: job }) => (job ? jobLink(job) : "–") },
  { label: "Scheduled runs", number: true, cell: (entry) => count(entry.put) },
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
