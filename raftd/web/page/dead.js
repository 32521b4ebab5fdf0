// Dead letters and buried jobs of a tube: count them by a filter, then replay, kick or delete them.

import { call, get, path } from "./api.js";
import { isAllowed, openDialog, runAction, state, update } from "./app.js";
import { count, plural } from "./format.js";
import { h } from "./h.js";
import { button, field, quiet } from "./parts.js";

const FIELDS = [
  { name: "error", label: "Error contains" },
  { name: "origin", label: "Source tube", list: "origins" },
  { name: "from", label: "Dead since", kind: "datetime-local" },
  { name: "before", label: "Dead before", kind: "datetime-local" },
];

// Return the state of this part of a view. `found`: the counted jobs. `result`: a message.
// `counting`: the number of the last count.
export const newSelection = () => ({
  filter: { error: "", origin: "", from: "", before: "" },
  found: null,
  result: "",
  counting: 0,
});

// `selection` is from `newSelection`. `origins` are suggestions for the source tube.
export function deadJobs(tube, selection, origins) {
  const { filter, found, result } = selection;
  if (!tube.dead && !tube.buried && !found && !result) return null;
  const change = (name) => (value) => {
    filter[name] = value;
    discardCount(selection);
    update();
  };
  const countJobs = () => runAction("Count", countSelected(tube.name, selection));
  const submitted = (event) => {
    event.preventDefault();
    countJobs();
  };
  const chooseYesterday = () => {
    Object.assign(filter, { from: midnight(1), before: midnight(0) });
    countJobs();
  };
  return [
    h("h2", {}, "Dead letters and buried jobs"),
    h(
      "form",
      { class: "filters", onsubmit: submitted },
      FIELDS.map((item) => (
        field({ ...item, value: filter[item.name], oninput: change(item.name) })
      )),
      h(
        "datalist",
        { id: "origins" },
        origins.map((origin) => h("option", { key: origin, value: origin })),
      ),
      button("Yesterday", chooseYesterday),
      h("button", { type: "submit", class: "main" }, "Count"),
    ),
    result && h("p", { class: "result", role: "status" }, result),
    found && countResult(tube.name, selection),
  ];
}

// Return the start of a day in local time, as the value of an input.
function midnight(daysAgo) {
  const date = new Date();
  date.setDate(date.getDate() - daysAgo);
  const month = String(date.getMonth() + 1).padStart(2, "0");
  const day = String(date.getDate()).padStart(2, "0");
  return `${date.getFullYear()}-${month}-${day}T00:00`;
}

// -- counting -----------------------------------------------------------------------------------

// Discard the last count, and the one in progress.
function discardCount(selection) {
  selection.counting += 1;
  Object.assign(selection, { found: null, result: "" });
}

async function countSelected(name, selection) {
  discardCount(selection);
  const { counting, filter } = selection;
  if (filter.from && filter.before && filter.from > filter.before) {
    throw new Error("“Dead since” is after “Dead before”.");
  }
  const description = describeFilter(filter);
  const query = {
    ...filter,
    from: toTimestamp(filter.from),
    before: toTimestamp(filter.before),
  };
  let [total, buried] = [0, 0];
  for (let more = true; more; ) {
    const step = await get(path("v1", "tubes", name, "dead"), query);
    total += step.count;
    buried += step.buried;
    more = step.more;
    Object.assign(query, { before: step.before, up_to: step.up_to, after: step.after });
  }
  // The user may have changed the filter meanwhile.
  if (selection.counting === counting) {
    selection.found = { letters: total - buried, buried, query, description };
  }
}

// Return a time with a time zone, which the node requires.
const toTimestamp = (local) => (local ? new Date(local).toISOString() : "");

function describeFilter({ error, origin, from, before }) {
  const parts = [
    error && `with “${error}” in the error`,
    origin && `from ${origin}`,
    from && `dead since ${from.replace("T", " ")}`,
    before && `dead before ${before.replace("T", " ")}`,
  ];
  const text = parts.filter(Boolean).join(", ");
  return text && ` (${text})`;
}

function countResult(name, selection) {
  const { letters, buried } = selection.found;
  const total = letters + buried;
  if (!total) return h("p", { role: "status" }, "No job matches the filter.");
  const kinds = [letters && plural(letters, "dead letter"), buried && plural(buried, "buried job")];
  const verb = total === 1 ? "matches" : "match";
  const act = (action) => () => replay(name, selection, ACTIONS[action]);
  return h(
    "div",
    { class: "counted" },
    h(
      "p",
      { role: "status" },
      `${kinds.filter(Boolean).join(" and ")} ${verb} the filter. Newer jobs are excluded.`,
    ),
    isAllowed("manage", name)
      ? h(
          "p",
          { class: "buttons" },
          letters > 0 && button("Move back …", act("move"), { key: "move" }),
          buried > 0 && button("Kick …", act("kick"), { key: "kick" }),
          button("Delete …", act("delete"), { key: "delete", class: "dangerous" }),
        )
      : quiet(
          state.session.is_read_only
            ? "This session is read-only. Sign in again to move or delete jobs."
            : "You need the right to manage the tube to move or delete jobs.",
        ),
  );
}

// -- actions on the counted jobs ----------------------------------------------------------------

const ACTIONS = {
  move: {
    action: "move",
    verb: "Move",
    total: ({ letters }) => letters,
    title: (total) => `Move ${plural(total, "dead letter")} back?`,
    text: (total, name, filter) => (
      `${plural(total, "dead letter returns", "dead letters return")} from ${name} to their ` +
        `source tubes${filter} with attempts reset. Jobs are skipped if their source tube is full.`
    ),
    done: (done, skipped) => (
      `Moved ${plural(done, "job")} back.` + (skipped
        ? ` ${plural(skipped, "job stays", "jobs stay")} here: the source tube is full, or the ` +
          "job was never dead."
        : "")
    ),
  },
  kick: {
    action: "kick",
    verb: "Kick",
    total: ({ buried }) => buried,
    title: (total) => `Kick ${plural(total, "buried job")}?`,
    text: (total, name, filter) => (
      `${plural(total, "buried job becomes", "buried jobs become")} ready in this tube${filter}. ` +
        "Dead letters are not affected."
    ),
    done: (done) => `Kicked ${plural(done, "job")}.`,
  },
  delete: {
    action: "delete",
    verb: "Delete",
    isDangerous: true,
    total: ({ letters, buried }) => letters + buried,
    title: (total) => `Delete ${plural(total, "job")}?`,
    text: (total, name, filter) => (
      `${plural(total, "job is", "jobs are")} deleted permanently${filter}.`
    ),
    done: (done) => `Deleted ${plural(done, "job")}.`,
  },
};

function replay(name, selection, { action, verb, isDangerous, ...operation }) {
  const { found } = selection;
  const total = operation.total(found);
  openDialog({
    title: operation.title(total),
    text: operation.text(total, name, found.description),
    verb: `${verb} ${count(total)}`,
    isDangerous,
    hasSteps: true,
    act: async (values, dialog) => {
      const body = { ...withoutEmpty(found.query), action, after: 0 };
      let [done, skipped] = [0, 0];
      try {
        for (let more = true; more && !dialog.isStopped; update()) {
          const step = await call("POST", path("v1", "tubes", name, "replay"), body);
          done += step.done;
          skipped += step.skipped;
          body.after = step.after;
          more = step.more;
          dialog.progress = `${count(done)} of ${count(total)} done`;
        }
      } catch (problem) {
        const progress = `Stopped after ${plural(done, "job")} of ${count(total)}.`;
        problem.message = `${progress} ${problem.message} Count again to continue.`;
        throw problem;
      } finally {
        selection.found = null; // the count is outdated
      }
      selection.result = operation.done(done, skipped);
      if (dialog.isStopped) {
        selection.result +=
          ` Stopped early: ${count(total)} jobs were selected. Count again to continue.`;
      }
    },
  });
}

const withoutEmpty = (values) => (
  Object.fromEntries(Object.entries(values).filter(([, value]) => value !== ""))
);
