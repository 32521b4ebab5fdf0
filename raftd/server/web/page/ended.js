// The jobs of a tube that have ended recently.

import { moment, span } from "./format.js";
import { h } from "./h.js";
import { excerpt, jobLink, outcomeMark, quiet, table } from "./parts.js";

// A column with `has` is shown only if one of the jobs has a value for it.
const COLUMNS = [
  { label: "Job", cell: (job) => jobLink(job.id) },
  { label: "Outcome", cell: outcomeMark },
  { label: "Task", has: (job) => job.task, cell: (job) => excerpt(job.task) },
  { label: "Ended", cell: (job) => h("time", {}, moment(job.at)) },
  { label: "Duration", number: true, cell: (job) => span(job.run_s) },
  { label: "Attempts", number: true, cell: (job) => job.attempts },
  { label: "Error", has: (job) => job.error, cell: (job) => excerpt(job.error) },
];

export function endedTable(rows) {
  return h(
    "div",
    { key: "ended", class: "ended" },
    table({
      caption: "ended jobs",
      columns: COLUMNS.filter(({ has }) => !has || rows.some(has)),
      rows,
      // A job that was replayed can end again.
      key: (job) => rows.indexOf(job),
      empty: "No job has ended recently.",
    }),
    rows.length > 0 && quiet(
      "This node keeps only the latest jobs, newest first. To keep and search all finished jobs, " +
        "set “history” in the policy.",
    ),
  );
}
