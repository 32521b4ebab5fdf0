// The timeline of a job's steps, and sending the signal that the job awaits.

import { openDialog } from "./actions.js";
import { call, path } from "./api.js";
import { isAllowed } from "./app.js";
import { span } from "./format.js";
import { h } from "./h.js";
import { requireJson } from "./json.js";
import { button, excerpt, jobLink, mark, table } from "./parts.js";

const COLORS = {
  ...{ done: "done", received: "done", handled: "warn", cancelled: "warn", replayed: "warn" },
  ...{ failed: "problem", dead: "problem", invalid: "problem" },
};
// The shortest bar, as a share of the timeline.
const MIN_LENGTH = 0.01;

// A job whose first step has failed has no checkpoints.
export const mayHaveSteps = (job) => (
  job.checkpoints > 0 || Boolean(job.awaits) || Boolean(job.error?.startsWith('step "'))
);

export function timeline(job, rows) {
  if (!rows.length) return null;
  const first = Math.min(...rows.map((row) => row.start_s));
  const length = Math.max(...rows.map((row) => row.start_s + row.duration_s)) - first || 1;
  const toShare = (seconds) => (seconds / length) * (1 - MIN_LENGTH);
  const bar = (row) => {
    const start = toShare(row.start_s - first);
    const width = toShare(row.duration_s) + MIN_LENGTH;
    const d = `M${start} 0h${width}v1H${start}z`;
    const props = { class: "timeline", viewBox: "0 0 1 1", preserveAspectRatio: "none" };
    return h("svg", { ...props, "aria-hidden": "true" }, h("path", { class: color(row), d }));
  };
  const kind = (row) => [
    row.attempt ? `try ${row.attempt}` : row.kind,
    row.child && [" ", jobLink(row.child)],
  ];
  const state = (row) => [mark(row.state, color(row)), signalButton(job, row)];
  return [
    h("h2", {}, "Steps"),
    table({
      caption: "Steps",
      columns: [
        { label: "Name", cell: (row) => excerpt(toLabel(row)) },
        { label: "Kind", cell: kind },
        { label: "State", cell: state },
        { label: "Timeline", cell: bar },
        { label: "Start", number: true, cell: (row) => `+${span(row.start_s)}` },
        { label: "Duration", number: true, cell: (row) => span(row.duration_s) },
        { label: "Value", cell: (row) => excerpt(row.value, { class: "excerpt code" }) },
      ],
      rows,
      key: (row) => rows.indexOf(row),
    }),
    rows.filter((row) => row.remedy).map((row) => (
      h("p", {}, `“${toLabel(row)}” is ${row.state}. To continue, run `, h("code", {}, row.remedy))
    )),
  ];
}

const toLabel = (row) => (row.number > 1 ? `${row.name} #${row.number}` : row.name);
const color = (row) => COLORS[row.state] ?? "wait";

function signalButton(job, row) {
  const isSleep = row.kind === "sleep";
  if (!(isSleep || row.kind === "wait") || row.state !== "waiting") return null;
  const text = isSleep ? "End the sleep …" : "Send signal …";
  return isAllowed("put", job.tube) && [" ", button(text, () => askSignal(job, row.name, isSleep))];
}

function askSignal({ id }, name, isSleep) {
  const hint = "It must match the type that the task expects.";
  openDialog({
    title: isSleep ? `End the sleep “${name}” of job ${id}?` : `Send “${name}” to job ${id}`,
    verb: isSleep ? "End the sleep" : "Send signal",
    fields: isSleep ? [] : [{ name: "value", label: "Value (JSON)", kind: "area", hint }],
    act: async ({ value }) => {
      const signal = isSleep
        ? { name }
        : `{"name": ${JSON.stringify(name)}, "json": ${requireJson(value, "The value")}}`;
      const reply = await call("POST", path("v1", "jobs", id, "signal"), signal);
      if (!reply.is_stored) throw new Error("The wait has already ended.");
      return `Job ${id} continues.`;
    },
  });
}
