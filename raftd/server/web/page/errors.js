// The kinds of a tube's recent failures, each with a sample and actions on its dead jobs.

import { get, path } from "./api.js";
import { state, update } from "./app.js";
import { count, moment, plural, shortSpan } from "./format.js";
import { h } from "./h.js";
import { errorKindButtons } from "./job_actions.js";
import { showErrorKind } from "./job_list.js";
import { button, errorText, jobLink, quiet } from "./parts.js";

const KINDS_SHOWN = 3;
const FRESH_MS = 3000;

export const newErrorList = (name) => ({
  name,
  errors: [],
  problem: "",
  loadedAt: 0,
  showsAll: false,
});

// Load the kinds again unless they are recent.
export async function updateErrors(list) {
  if (Date.now() - list.loadedAt < FRESH_MS) return;
  list.loadedAt = Date.now();
  try {
    Object.assign(list, await get(path("v1", "tubes", list.name, "errors")), { problem: "" });
  } catch (error) {
    list.problem = error.message;
  }
  update();
}

// `tube` and its list of `jobs` are null if the tube does not exist. With `opensSample`, the first
// traceback is visible.
export function errorSection(list, tube, jobs, opensSample) {
  const { errors, problem, showsAll } = list;
  const shown = showsAll ? errors : errors.slice(0, KINDS_SHOWN);
  const showAll = () => {
    list.showsAll = true;
    update();
  };
  return (errors.length > 0 || problem) && h(
    "section",
    { key: "errors", "aria-label": "Errors" },
    h("h2", {}, "Errors"),
    problem && errorText(`Cannot load the errors. ${problem}`),
    h("ol", { class: "errors" }, shown.map((kind, index) => h(
      "li",
      { key: `${kind.tube} ${kind.id}` },
      describeKind(kind, kind.tube !== list.name),
      actions(tube, kind, jobs),
      sample(kind, opensSample && index === 0),
    ))),
    shown.length < errors.length && h("p", {}, button(`Show all ${errors.length} kinds`, showAll)),
  );
}

function describeKind(kind, showsTube) {
  const { tube, title, place, tasks, count: total, recent, first_at, last_at } = kind;
  const names = Object.entries(tasks).map(([name, failures], _, all) => (
    all.length > 1 ? `${name} (${count(failures)})` : name
  ));
  const task = names.length > 0 && `task ${names.join(", ")}`;
  const origin = [showsTube && tube, task, place].filter(Boolean);
  return h(
    "div",
    {},
    h("code", { class: "error-title" }, title),
    h("span", { class: "line" }, origin.join(" · ")),
    h(
      "small",
      { class: "line" },
      h("b", {}, plural(total, "failure")),
      `, ${count(recent)} in the last five minutes`,
      [" · first ", ago(first_at), " · last ", ago(last_at)],
    ),
  );
}

function ago(time) {
  const seconds = Math.max(1, Math.round((new Date(state.summary.now) - new Date(time)) / 1000));
  return h("time", { datetime: time, title: moment(time) }, `${shortSpan(seconds)} ago`);
}

function sample({ job, error, traceback }, open) {
  return h(
    "details",
    { open },
    h("summary", {}, "Latest failure"),
    h("p", {}, "Job ", jobLink(job), ": ", h("code", {}, error)),
    traceback
      ? h("pre", { class: "traceback", tabindex: 0 }, traceback)
      : quiet("The worker sent no traceback, or it was erased."),
  );
}

function actions(tube, kind, jobs) {
  if (kind.deleted === kind.count) {
    return quiet("The framework has deleted the failed jobs, so they cannot be replayed.");
  }
  // `deadLetters` is null if their number is unknown.
  if (!tube || (!tube.dead && !tube.buried && jobs.deadLetters === 0)) return null;
  return h(
    "p",
    { class: "buttons" },
    button("List dead jobs", () => showErrorKind(jobs, kind)),
    errorKindButtons(kind.tube, kind),
  );
}
