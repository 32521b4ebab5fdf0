// The children of a parent job: their progress, those that have not ended, and their results.

import { openDialog } from "./actions.js";
import { call, get, path } from "./api.js";
import { isAllowed, update } from "./app.js";
import { count, moment, plural, span } from "./format.js";
import { h } from "./h.js";
import {
  bodyExcerpt,
  button,
  childrenBar,
  choice,
  errorText,
  excerpt,
  facts,
  isPastEnd,
  jobLink,
  jobMarks,
  noneFound,
  pager,
  quiet,
  stateMark,
  table,
  tubeLink,
} from "./parts.js";
import { askPut } from "./put.js";

const OUTCOMES = ["done", "dead", "cancelled", "expired", "removed"];
const CHILDREN_SHOWN = 50;
// The maximum number of requests for one page.
const MAX_STEPS = 10;

// `kind`: "pending", "buried" or "results". `changes`: the counts when `page` was loaded.
export const newChildList = (id) => ({
  id,
  kind: "",
  pageStarts: [0],
  page: null,
  problem: "",
  changes: "",
  loading: null,
});

// Load the first page again if it may have changed. `children`: the parent's counts.
export function updateChildren(list, children) {
  const changes = JSON.stringify(children);
  const hasEnded = children.done > 0 && !children.pending;
  list.kind ||= children.buried ? "buried" : hasEnded ? "results" : "pending";
  const isChanged = changes !== list.changes || list.problem || list.page?.jobs?.length;
  if (isChanged && !list.loading && list.pageStarts.length === 1) {
    list.changes = changes;
    loadPage(list);
  }
}

async function loadPage(list) {
  const loading = (list.loading = {});
  const url = path("v1", "jobs", list.id, "children");
  const query = { state: list.kind === "buried" ? "buried" : "", limit: CHILDREN_SHOWN };
  const loadAfter = (after) => (list.kind === "results"
    ? get(`${url}/results`, { after, partial: true })
    : get(url, { ...query, after }));
  let [page, problem] = [{ after: list.pageStarts.at(-1), more: true }, ""];
  try {
    for (let step = 0; step < MAX_STEPS && page.more && !getRows(page)?.length; step += 1) {
      page = await loadAfter(page.after);
    }
  } catch (error) {
    [page, problem] = [null, error.message];
  }
  if (list.loading !== loading) return;
  if (page && isPastEnd(list.pageStarts, getRows(page), page.more)) {
    list.pageStarts = list.pageStarts.slice(0, -1);
    await loadPage(list);
    return;
  }
  Object.assign(list, { page, problem, loading: null });
  update();
}

const getRows = (page) => page.jobs ?? page.results;

function describeWait({ waits_for: reason, children }) {
  const { is_open: isOpen, pending, buried } = children;
  if (reason !== "children") {
    if (!pending) return "All children have ended.";
    return `${plural(pending, "child has", "children have")} not ended.`;
  }
  const [unburied, other] = [pending - buried, buried ? "other " : ""];
  return [
    isOpen && "The parent is still open, and is removed unless it is closed in time.",
    buried && `Waiting for ${plural(buried, "buried child", "buried children")}: replay or ` +
      `delete ${buried === 1 ? "it" : "them"}.`,
    unburied && `Waiting for ${plural(unburied, `${other}child`, `${other}children`)}.`,
  ].filter(Boolean).join(" ");
}

export function childrenSection(job, list) {
  const { children } = job;
  const outcomes = OUTCOMES.filter((name) => children[name]);
  const options = [
    ["pending", `pending ${count(children.pending)}`],
    ["buried", `buried ${count(children.buried)}`],
    ["results", "results"],
  ];
  const show = (changes) => {
    Object.assign(list, { page: null, pageStarts: [0], ...changes });
    loadPage(list);
    update();
  };
  const { page, pageStarts, problem } = list;
  return h(
    "section",
    { key: "children", class: "children" },
    h("h2", {}, "Children"),
    h("p", { class: children.buried ? "held" : null }, describeWait(job)),
    facts([
      ["Ended", childrenBar(job)],
      ["Outcomes", outcomes.map((name) => `${count(children[name])} ${name}`).join(", ")],
    ]),
    parentButtons(job),
    choice("Children", options, list.kind, (kind) => show({ kind })),
    problem && errorText(`Cannot load the children. ${problem}`),
    page ? childTable(list) : !problem && quiet("Loading …"),
    pager({ pageStarts, next: page?.more && page.after, go: (to) => show({ pageStarts: to }) }),
  );
}

const TUBE_COLUMN = { label: "Tube", cell: (child) => tubeLink(child.tube) };
const JOB_COLUMNS = [
  { label: "Job", cell: (child) => [jobLink(child.id), stateMark(child), jobMarks(child)] },
  TUBE_COLUMN,
  { label: "Age", number: true, cell: (child) => span(child.age_s) },
  { label: "Last error", cell: (child) => excerpt(child.error) },
];
const RESULT_COLUMNS = [
  { label: "Job", cell: (child) => jobLink(child.id) },
  TUBE_COLUMN,
  { label: "Finished", cell: (child) => h("time", {}, moment(child.finished)) },
  { label: "Result", cell: bodyExcerpt },
];

function childTable({ kind, page }) {
  const isResults = kind === "results";
  const none = isResults
    ? `${noneFound("No results")} Only a child that is done and has returned a value has one.`
    : `No ${kind} children in the tubes that you can read.`;
  return table({
    caption: "Children",
    columns: isResults ? RESULT_COLUMNS : JOB_COLUMNS,
    rows: getRows(page),
    key: (child) => child.id,
    empty: page.more ? "None on this page." : none,
  });
}

function parentButtons(job) {
  return job.waits_for === "children" && isAllowed("put", job.tube) && h(
    "p",
    { key: "actions", class: "buttons" },
    button("Add a child …", () => askPut(null, job.id)),
    job.children.is_open && button("Close parent …", () => askClose(job)),
  );
}

function askClose({ id }) {
  openDialog({
    title: `Close parent ${id}?`,
    text: "The job becomes ready when its children have ended, even if others were to follow.",
    verb: "Close parent",
    act: async () => {
      await call("POST", path("v1", "jobs", id, "close"));
      return `Closed parent ${id}.`;
    },
  });
}
