// Scheduled jobs.

import { openDialog } from "./actions.js";
import { call, get, path, withParameters } from "./api.js";
import { isAllowed, isAllowedSomewhere } from "./app.js";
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
      ["put", "manage"].every(isAllowedSomewhere) &&
        h("p", { key: "add" }, button("Add a schedule …", askAdd)),
      pagedList(list, (rows) => table({
        caption: "Schedules",
        columns: COLUMNS,
        rows,
        key: (entry) => entry.name,
        empty: noneFound("No schedules"),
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

const FIELDS = [
  {
    name: "name",
    label: "Name",
    required: true,
    pattern: "[A-Za-z0-9_.][A-Za-z0-9_.\\-]*",
    hint: "Letters, digits, dots, hyphens and underscores",
  },
  { name: "tube", label: "Tube", required: true },
  { name: "body", label: "Body", kind: "area", rows: 3 },
  { name: "cron", label: "Cron expression", hint: "Such as 30 6 * * 1-5, or @daily" },
  { name: "zone", label: "Time zone of the expression", hint: "Such as Asia/Tokyo. Default: UTC" },
  { name: "every_s", label: "Interval (seconds)", kind: "number", min: 0.1, step: "any" },
  { name: "at", label: "Single run (local time)", kind: "datetime-local" },
];

function askAdd() {
  openDialog({
    title: "Add a schedule",
    verb: "Add schedule",
    fields: FIELDS,
    act: async ({ name, tube, body, cron, zone, every_s: every, at }) => {
      if ([cron, every, at].filter(Boolean).length !== 1) {
        throw new Error("Enter either a cron expression, an interval, or a single run.");
      }
      if (zone && !cron) throw new Error("A time zone requires a cron expression.");
      const schedule = {
        tube: tube.trim(),
        body,
        cron: cron.trim() || null,
        zone: zone.trim() || null,
        every_s: every ? Number(every) : null,
        at: at ? new Date(at).toISOString() : null,
      };
      // With version 0, the request does not replace a schedule.
      const url = withParameters(path("v1", "schedules", name), { version: 0 });
      await call("PUT", url, schedule).catch((problem) => {
        if (problem.name !== "schedule-changed") throw problem;
        throw new Error(`The schedule ${name} already exists.`);
      });
      return `Added ${name}.`;
    },
  });
}
