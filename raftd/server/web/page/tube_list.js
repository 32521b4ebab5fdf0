// The list of tubes. The node sorts, filters and pages it.

import { live, state, update } from "./app.js";
import { spark } from "./charts.js";
import { count, percent, plural, rate, roughSpan, shortSpan } from "./format.js";
import { h } from "./h.js";
import { countBuried, field, isPastEnd, mark, pager, quiet, table, tubeLink } from "./parts.js";
import { isPattern } from "./search.js";
import { isResultTube } from "./tasks.js";

const TUBES_SHOWN = 50;
const NO_READABLE_TUBES = "No matching tubes that you can read.";
const HAVING = [
  ["", "all job tubes"],
  ["ready", "with ready jobs"],
  ["blocked", "with blocked jobs"],
  ["reserved", "with reserved jobs"],
  ["delayed", "with delayed jobs"],
  ["buried", "with buried jobs"],
  ["dead", "with dead jobs"],
  ["waiting", "with idle workers"],
  ["paused", "paused"],
  ["results", "with results of tasks"],
  ["bindings", "Celery's bindings"],
];
// The tubes in which frameworks store data are listed only if they are chosen or searched for.
const PURPOSES = ["results", "bindings"];

// The choice is kept while other views are open.
const selection = { sort: "ready", contains: "", having: "", pageStarts: [""] };

const number = (label, sort, cell) => ({ label, sort, cell, number: true });
const jobs = (value) => (value ? count(value) : h("span", { class: "none" }, "0"));
const recent = (label, sort, title, cell) => ({
  ...number(label, sort, ({ tube }) => cell(tube.recent)),
  title,
});
const times = (median, high) => (
  median === null ? "–" : [roughSpan(median), h("small", {}, ` / ${roughSpan(high)}`)]
);
const LEGEND =
  "Failed, Wait and Run cover the last five minutes. Times are the median and the 95th percentile.";
// The share of failed attempts that is highlighted.
const HIGH_SHARE = 0.1;

function failures({ failed_share: share }) {
  if (share >= HIGH_SHARE) return mark(percent(share), "problem");
  return h("span", { class: share ? null : "none" }, percent(share));
}

const COLUMNS = [
  {
    label: "Tube",
    sort: "name",
    cell: ({ tube }) => [tubeLink(tube.name), tube.pause_left_s > 0 && mark("paused", "warn")],
  },
  number("Ready", "ready", ({ tube }) => jobs(tube.ready)),
  number("Blocked", "blocked", ({ tube }) => jobs(tube.blocked)),
  number("Reserved", "reserved", ({ tube }) => jobs(tube.reserved)),
  number("Delayed", "delayed", ({ tube }) => (
    isResultTube(tube.name) ? plural(tube.delayed, "result") : jobs(tube.delayed)
  )),
  number("Buried", "buried", ({ tube }) => jobs(countBuried(tube))),
  number("Dead", "dead", ({ tube }) => jobs(tube.dead)),
  number("In /s", "in", ({ tube }) => rate(tube.in_per_s)),
  number("Out /s", "out", ({ tube }) => rate(tube.out_per_s)),
  {
    label: "Trend",
    title: "new jobs in the last minutes",
    cell: ({ tube }) => spark(
      state.points.get(tube.name)?.map(([added]) => added),
      `new jobs in ${tube.name}, now ${rate(tube.in_per_s)} per second`,
    ),
  },
  recent("Failed", "failed", "share of failed attempts", failures),
  recent("Wait", "wait", "median / 95th percentile of the waiting time", (figures) => (
    times(figures.wait_p50_s, figures.wait_p95_s)
  )),
  recent("Run", "run", "median / 95th percentile of the running time", (figures) => (
    times(figures.run_p50_s, figures.run_p95_s)
  )),
  number("Oldest", "oldest", ({ tube }) => shortSpan(tube.oldest_s)),
  { ...number("Idle", "waiting", ({ tube }) => jobs(tube.waiting)), title: "idle workers" },
];
const OMITTED_IN_OVERVIEW = ["delayed", "buried", "dead", "waiting"];

export function busiestTable(rows) {
  const columns = COLUMNS.filter(({ sort }) => !OMITTED_IN_OVERVIEW.includes(sort));
  const key = (row) => row.tube.name;
  const empty = state.session?.sees_all ? "No tubes yet." : NO_READABLE_TUBES;
  return [table({ caption: "Busiest tubes", columns, rows, key, empty }), quiet(LEGEND)];
}

const toPattern = (text) => (isPattern(text) ? text : `${text.trim()}*`);

export function tubesView(initial = "") {
  if (HAVING.some(([key]) => key === initial)) {
    Object.assign(selection, { having: initial, pageStarts: [""] });
  }
  const change = (changes) => {
    live.watch(null); // later summaries would belong to the previous page
    if (state.summary) state.summary.more = false;
    Object.assign(selection, { pageStarts: [""], ...changes });
    update();
  };
  return {
    title: "Tubes",
    summaryReceived: ({ tubes, more }) => {
      const { pageStarts } = selection;
      if (isPastEnd(pageStarts, tubes, more)) change({ pageStarts: pageStarts.slice(0, -1) });
    },
    watch: () => {
      const { sort, contains, having, pageStarts } = selection;
      const filter = PURPOSES.includes(having)
        ? { purpose: having }
        : { having, purpose: contains ? "" : "jobs" };
      return { limit: TUBES_SHOWN, sort, contains, ...filter, after: pageStarts.at(-1) };
    },
    render: () => {
      const summary = state.summary;
      const isFiltered = selection.contains || selection.having;
      const none = isFiltered
        ? "No tube matches the filter."
        : "No tubes yet. Put a job to create one.";
      const empty = state.session?.sees_all ? none : NO_READABLE_TUBES;
      return [
        h("h1", {}, "Tubes"),
        h(
          "div",
          { class: "filters" },
          field({
            name: "contains",
            label: "Name contains",
            kind: "search",
            value: selection.contains,
            maxlength: 200,
            oninput: (contains) => change({ contains }),
          }),
          field({
            name: "having",
            label: "Show",
            kind: "select",
            options: HAVING,
            value: selection.having,
            oninput: (having) => change({ having }),
          }),
          summary?.queue && quiet(`${plural(summary.queue.tubes, "tube")} in total`),
        ),
        h("p", {}, "Search the jobs and errors of ", tubeLink(toPattern(selection.contains)), "."),
        !summary?.tubes
          ? quiet("Loading …")
          : h("div", { class: "tubes" }, table({
              caption: "Tubes",
              columns: COLUMNS,
              rows: summary.tubes,
              key: (row) => row.tube.name,
              empty,
              order: { by: selection.sort, choose: (sort) => change({ sort }) },
            })),
        quiet(LEGEND),
        pager({
          pageStarts: selection.pageStarts,
          next: summary?.more && summary.after,
          go: (pageStarts) => change({ pageStarts }),
        }),
      ];
    },
  };
}
