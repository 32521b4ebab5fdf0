// A search for jobs, which the node performs in steps.

import { get, path } from "./api.js";
import { bodyExcerpt } from "./parts.js";
import { describeTask } from "./tasks.js";

// The number of bytes that lists load of each body: enough for the name of a task.
export const BODY_BYTES = 1024;
const JOBS_PER_STEP = 200;
// The number of matches that are kept with all their fields.
export const MAX_LISTED = 1000;
// The number of different errors that a search counts.
const MAX_ERRORS = 5;

export const isPattern = (name) => name.includes("*");

export function bodyStart(job) {
  const task = job.body && describeTask(job.body, job.size_bytes > BODY_BYTES);
  return bodyExcerpt(task ? { body: task } : job);
}

// `jobs`: the first matches. `matches`: the fields that actions need, for all matches. `errors`:
// the number of matches by their last error, for the first errors.
export const newSearch = (name, jobState, filter) => ({
  name,
  jobState,
  filter,
  jobs: [],
  matches: [],
  errors: new Map(),
  after: 0,
  steps: 0,
  isDone: false,
  isStopped: false,
});

// Perform steps while `isWanted()`, and call `onStep` after each.
export async function continueSearch(search, isWanted, onStep) {
  const { from, before, kind, ...texts } = search.filter;
  if (from && before && from > before) throw new Error("“Dead since” is after “Dead before”.");
  while (!search.isDone && isWanted()) {
    const step = await get(path("v1", "tubes", search.name, "search"), {
      ...texts,
      state: kind ? "failed" : search.jobState === "all" ? "" : search.jobState,
      error_kind: kind?.id,
      after: search.after,
      limit: JOBS_PER_STEP,
      body_bytes: search.jobs.length < MAX_LISTED ? BODY_BYTES : 0,
    });
    if (!isWanted()) return;
    for (const job of step.jobs.filter((found) => hasDiedBetween(found, from, before))) {
      const { id, tube, state, cancelled, death } = job;
      search.matches.push({ id, tube, state, cancelled, death: death && { tube: death.tube } });
      if (search.jobs.length < MAX_LISTED) search.jobs.push(job);
      countError(search.errors, job.error);
    }
    Object.assign(search, { after: step.after, steps: search.steps + 1, isDone: !step.more });
    onStep();
  }
}

function countError(errors, error) {
  if (error && (errors.has(error) || errors.size < MAX_ERRORS)) {
    errors.set(error, (errors.get(error) ?? 0) + 1);
  }
}

// `from` and `before` are optional local times. A burial counts as a death.
function hasDiedBetween(job, from, before) {
  const time = new Date(job.buried_at ?? job.death?.at);
  return (!from || time >= new Date(from)) && (!before || time < new Date(before));
}

export function describeSearch({ name, jobState, filter, isDone }) {
  const { body, error, header, group, parent, origin, from, before, kind } = filter;
  const parts = [
    jobState === "all" ? "jobs in any state" : `${jobState} jobs`,
    isPattern(name) && `of all tubes that match ${name}`,
    kind && `with an error of the kind “${kind.title}”`,
    body && `with “${body}” in the body`,
    error && `with “${error}” in the error`,
    header && `with the header “${header}”`,
    group && `in the group “${group}”`,
    parent && `with the parent ${parent}`,
    origin && `from ${origin}`,
    from && `dead since ${from.replace("T", " ")}`,
    before && `dead before ${before.replace("T", " ")}`,
    !isDone && "as far as the search has run",
  ];
  return parts.filter(Boolean).join(", ");
}
