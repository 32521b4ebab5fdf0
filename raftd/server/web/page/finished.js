// The records in a tube's history: their list, their times, and running one of the jobs again.

import { openDialog } from "./actions.js";
import { get, path } from "./api.js";
import { isAllowed } from "./app.js";
import { moment, span } from "./format.js";
import { h } from "./h.js";
import { isJson, requireJson } from "./json.js";
import {
  actionButton,
  excerpt,
  failedAttempts,
  jobLink,
  outcomeMark,
  table,
  tubeLink,
} from "./parts.js";
import { putOnce } from "./put.js";
import { BODY_BYTES, bodyStart } from "./search.js";

const OUTCOMES = ["done", "dead", "cancelled", "expired", "removed"];

export const OUTCOME_FIELD = {
  name: "outcome",
  label: "Outcome",
  kind: "select",
  options: [["", "any"], ...OUTCOMES.map((outcome) => [outcome, outcome])],
};

// Return a page with the next `limit` matches, newest first. A history can have a million records,
// so unlike a search for existing jobs, this stops when the page is full.
export async function loadRecords(name, filter, after, limit, isWanted, maxSteps = Infinity) {
  const page = { jobs: [], after, more: true, steps: 0 };
  while (page.more && page.jobs.length < limit && page.steps < maxSteps && isWanted()) {
    const step = await get(path("v1", "tubes", name, "search"), {
      outcome: "any",
      ...filter,
      newest_first: true,
      after: page.after,
      limit: limit - page.jobs.length,
      body_bytes: BODY_BYTES,
    });
    page.jobs.push(...step.jobs);
    Object.assign(page, { after: step.after, more: step.more, steps: page.steps + 1 });
  }
  return page;
}

const between = (from, to) => from && to && span((new Date(to) - new Date(from)) / 1000);
export const timeToStart = (job) => between(job.created_at, job.started_at);
export const runTime = (job) => between(job.started_at, job.finished_at);

// A column with `has` is shown only if one of the jobs has a value for it.
const COLUMNS = [
  { label: "Job", cell: (job) => jobLink(job.id) },
  { label: "Tube", has: (job, name) => job.tube !== name, cell: (job) => tubeLink(job.tube) },
  { label: "Outcome", cell: outcomeMark },
  { label: "Body", cell: bodyStart },
  { label: "Group", has: (job) => job.group, cell: (job) => excerpt(job.group) },
  { label: "Unique key", has: (job) => job.unique, cell: (job) => excerpt(job.unique) },
  { label: "Finished", cell: (job) => h("time", {}, moment(job.finished_at)) },
  { label: "Duration", has: runTime, number: true, cell: runTime },
  { label: "Failed attempts", has: failedAttempts, number: true, cell: failedAttempts },
  { label: "Last error", has: (job) => job.error, cell: (job) => excerpt(job.error) },
  { label: "Actions", has: (job) => isAllowed("put", job.tube), cell: runAgainButton },
];

export function recordTable(name, rows, empty) {
  return h("div", { key: "table", class: "jobs" }, table({
    caption: "finished jobs",
    columns: COLUMNS.filter(({ has }) => !has || rows.some((job) => has(job, name))),
    rows,
    key: (job) => job.id,
    empty,
  }));
}

// The copy of a dead job goes to the tube in which the job has died.
const findTube = (job) => (job.death ? job.death.tube : job.tube);

export function runAgainButton(job) {
  const { id, is_body_cut: isCut } = job;
  const ask = () => askRunAgain(id);
  const title = isCut ? "The history has only the beginning of this job's body." : null;
  return findTube(job) && isAllowed("put", findTube(job)) && !job.is_damaged &&
    actionButton("Run again …", `Load job ${id}`, ask, { disabled: isCut, title });
}

async function askRunAgain(id) {
  // A list has only the beginning of each body.
  const job = await get(path("v1", "jobs", id), { history: true });
  const { base64, headers, group, priority, ttr_s } = job;
  const copy = { base64, headers, priority, ttr_s, time_limit_s: job.time_limit_s ?? undefined };
  if (group) copy.group = group;
  if (job.unique) copy.unique = { key: job.unique };
  const tube = findTube(job);
  const needsJson = /^\s*[{[]/.test(job.body ?? "") && isJson(job.body);
  openDialog({
    title: `Run job ${id} again?`,
    text: [
      `This puts a new job into ${tube}, with the same headers, group and unique key.`,
      job.death && " The dead job stays until you delete it.",
    ],
    verb: "Put job",
    fields: base64 ? [] : [{ name: "body", label: "Body", kind: "area", value: job.body }],
    act: async (edited, dialog) => {
      if (needsJson) requireJson(edited.body, "The body");
      const { ids, exists } = await putOnce(dialog, tube, { ...copy, ...edited });
      if (exists) throw new Error(`Job ${ids[0]} already has this unique key.`);
      return `Job ${ids[0]} created.`;
    },
  });
}
