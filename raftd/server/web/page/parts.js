// Elements that several views use.

import { closeDialog, isRunning, runAction, submitDialog } from "./actions.js";
import { state, switchNode, update } from "./app.js";
import { count, moment, plural, size, span } from "./format.js";
import { h } from "./h.js";

export const link = (to, text, props = {}) => h("a", { href: to, ...props }, text);
export const tubeAddress = (name) => `#/tube/${encodeURIComponent(name)}`;
export const tubeLink = (name) => link(tubeAddress(name), name, { class: "tube-name" });
export const jobLink = (id) => link(`#/job/${id}`, `#${id}`);
// A sentence that reports an empty list. A node omits the tubes that the user cannot read.
export const noneFound = (text) => (
  state.session?.sees_all ? `${text}.` : `${text} in the tubes that you can read.`
);
export const button = (text, onclick, props = {}) => (
  h("button", { type: "button", onclick, ...props }, text)
);
// A button that runs `act` without a dialog. A disabled button would lose the focus.
export const actionButton = (text, description, act, props = {}) => (
  button(text, () => runAction(description, act), {
    "aria-disabled": isRunning(description) && "true",
    ...props,
  })
);
export const quiet = (text) => h("p", { class: "quiet" }, text);
export const command = (text) => h("code", { class: "command" }, text);
export const errorText = (text) => h("p", { class: "problem", role: "alert" }, text);

// A colored label.
export const mark = (word, kind = word) => h("span", { class: `mark ${kind}` }, word);

const OUTCOME_COLORS = { done: "done", failed: "problem", dead: "problem", buried: "problem" };
export const outcomeMark = ({ outcome }) => mark(outcome, OUTCOME_COLORS[outcome] ?? "warn");

// `is_heard` is null for nodes that have not had time to reply.
export const isDisconnected = (node) => node.is_heard === false;

// `client`: { node, client }. Sessions of the client protocol belong to no node.
export function describeClient(client) {
  if (!client) return null;
  const { node, client: number } = client;
  return node ? `client ${number} of node ${node}` : `client session ${number}`;
}

// Why a job is dead.
export const REASONS = {
  attempts: "too many failed attempts",
  expired: "time to live expired",
  overflow: "tube full",
  rejected: "rejected by its worker",
};

// Dead-lettering resets the attempts, so show the count from before the reset.
export const failedAttempts = (job) => job.death?.attempts ?? job.attempts;

export const isReserved = (job) => job.state === "reserved";

// The API also counts a dead job as buried if the job has stayed in its tube.
export const countBuried = ({ buried, dead_buried: dead }) => buried - dead;

// The mark of a job's state. `jobMarks` has the mark of a dead job.
export const stateMark = (job) => !(job.death && job.state === "buried") && mark(job.state);

export const jobMarks = (job) => [
  job.death && mark("dead", "problem"),
  job.cancelled && mark("cancelled", "warn"),
  job.waits_for && waitMark(job),
  job.awaits && awaitsMark(job),
];

// Return the kind of a checkpoint, and the name that the application has given it.
const splitName = (checkpoint) => checkpoint.match(/^(\w+)[^:]*:(.*)/s).slice(1);

function awaitsMark(job) {
  const [kind, name] = splitName(job.awaits);
  if (kind === "result" && job.children?.pending) return waitMark(job);
  const texts = { signal: `waiting for the signal “${name}”`, deadline: "sleeping" };
  texts.error = `waiting to retry “${name}”`;
  return mark(texts[kind] ?? `waiting for “${name}”`, "wait");
}

function waitMark({ waits_for: reason, children }) {
  if (reason === "group") return mark("blocked", "warn");
  if (reason === "predecessor") return mark("waiting for its predecessor", "wait");
  const { is_open: isOpen, pending, buried } = children;
  if (buried) {
    return mark(`waiting for ${plural(buried, "buried child", "buried children")}`, "problem");
  }
  if (isOpen) return mark("open parent", "wait");
  return mark(`waiting for ${plural(pending, "child", "children")}`, "wait");
}

export const excerpt = (text, props) => (
  h("span", { class: "excerpt", title: text, ...props }, text)
);

const EXCERPT_CHARACTERS = 200;

// The start of a body or a result. If it is binary, or too large to load, its size is shown.
export function bodyExcerpt({ body, base64, size_bytes: bytes, is_damaged: isDamaged }) {
  if (!body) {
    const words = [isDamaged && "damaged", base64 && "binary", bytes !== undefined && size(bytes)];
    return h("span", { class: "none" }, words.filter(Boolean).join(", ") || "empty");
  }
  const hasMore = body.length > EXCERPT_CHARACTERS;
  const text = hasMore ? `${body.slice(0, EXCERPT_CHARACTERS)}…` : body;
  return excerpt(text, { class: "excerpt code" });
}

export const describeWorker = (job) => job.worker || describeClient(job.held_by);

export function runningTime(job) {
  const { running_for_s: running, time_limit_s: limit } = job;
  if (running === null) return isReserved(job) && "prefetched";
  return limit ? `${span(running)} of ${span(limit)}` : span(running);
}

// The time until a delayed job becomes ready, and the moment at which it does.
export function readyTime({ created_at: created, age_s: age, left_s: left }) {
  const time = new Date(created).getTime() + (age + left) * 1000;
  return [`${span(left)}, at `, h("time", {}, moment(time))];
}

export function progressBar({ id, progress, progress_text: text }) {
  return progress !== null && h(
    "span",
    { class: "progress" },
    h("progress", { value: progress, "aria-label": `Progress of job ${id}` }),
    ` ${Math.round(progress * 100)}%`,
    text && h("small", { class: "excerpt", title: text }, text),
  );
}

export function childrenBar({ id, children }) {
  if (!children) return null;
  const { total, pending } = children;
  const props = { value: total ? 1 - pending / total : 0, "aria-label": `Children of job ${id}` };
  const text = ` ${count(total - pending)} of ${count(total)}`;
  return h("span", { class: "progress" }, h("progress", props), text);
}

// A list of names and values. Pairs without a value are omitted.
export function facts(pairs) {
  const isPresent = (pair) => pair && (pair[1] || pair[1] === 0);
  return h(
    "dl",
    { class: "facts" },
    pairs.filter(isPresent).map(([name, value]) => (
      h("div", { key: name }, h("dt", {}, name), h("dd", {}, value))
    )),
  );
}

export function tile(name, value, note = "", to = null) {
  return h(
    to ? "a" : "div",
    { class: "tile", key: name, href: to },
    h("span", { class: "tile-name" }, name),
    h("b", {}, typeof value === "number" ? count(value) : value),
    note && h("small", {}, note),
  );
}

// The tiles of the ready jobs and of any blocked jobs. `urgent` includes both.
export function readyTiles({ ready, blocked, urgent }, toBlocked = null) {
  const note = `${count(urgent)} urgent${urgent && blocked ? ", including blocked" : ""}`;
  return [
    tile("Ready", ready, note),
    blocked > 0 && tile("Blocked", blocked, "by their groups", toBlocked),
  ];
}

// A group of mutually exclusive buttons. `options`: [[key, text]].
export function choice(label, options, current, choose, ...more) {
  return h(
    "p",
    { class: "choice", role: "group", "aria-label": label },
    options.map(([key, text]) => (
      button(text, () => choose(key), { key, "aria-pressed": String(key === current) })
    )),
    more,
  );
}

// -- tables -------------------------------------------------------------------------------------

// `columns`: [{ label, cell(row), number, sort, title }]. `order`: { by, choose(sort) } if the user
// can sort the table.
export function table({ caption, columns, rows, key, empty, order }) {
  const cell = (column, row, index) => {
    const props = { key: column.label, class: columnClass(column) };
    return index
      ? h("td", props, column.cell(row))
      : h("th", { ...props, scope: "row" }, column.cell(row));
  };
  return h(
    "div",
    { class: "scroll", tabindex: 0, role: "region", "aria-label": caption },
    h(
      "table",
      {},
      h("caption", { class: "hidden" }, caption),
      h("thead", {}, h("tr", {}, columns.map((column) => header(column, order)))),
      h(
        "tbody",
        {},
        rows.map((row) => (
          h("tr", { key: key(row) }, columns.map((column, index) => cell(column, row, index)))
        )),
        !rows.length &&
          h("tr", { key: "empty" }, h("td", { colspan: columns.length, class: "empty" }, empty)),
      ),
    ),
  );
}

const columnClass = ({ label, number }) => (
  number ? "number" : label === "Actions" && "actions"
);

function header(column, order) {
  const { label, sort, title } = column;
  const props = { key: label, scope: "col", class: columnClass(column), title };
  if (!order || !sort) return h("th", props, label);
  const [direction, arrow] = sort === "name" ? ["ascending", " ▲"] : ["descending", " ▼"];
  const isChosen = order.by === sort;
  return h(
    "th",
    { ...props, "aria-sort": isChosen ? direction : null },
    button([label, isChosen && arrow], () => order.choose(sort), { class: "sort" }),
  );
}

// Whether the current page has lost all its rows, so that the previous page must be shown.
export const isPastEnd = (pageStarts, rows, hasMore) => (
  pageStarts.length > 1 && !rows.length && !hasMore
);

// Page navigation. `pageStarts` has the start of each page up to the current one.
export function pager({ pageStarts, next, go, label = "Pages" }) {
  const isFirst = pageStarts.length === 1;
  if (isFirst && !next) return null;
  const previous = () => go(pageStarts.slice(0, -1));
  return h(
    "nav",
    { class: "pager", "aria-label": label },
    button("← Previous", previous, { disabled: isFirst, class: "page-before" }),
    h("span", {}, `page ${pageStarts.length}`),
    button("Next →", () => go([...pageStarts, next]), { disabled: !next, class: "page-next" }),
  );
}

// -- forms --------------------------------------------------------------------------------------

// An input with its label. `kind`: "area", "select" with `options` ([[value, text]]), or the type
// of an <input>. `oninput` receives the value.
export function field({ name, label, kind = "text", options, value, oninput, hint, ...more }) {
  const id = `field-${name}`;
  const props = { id, name, oninput: (event) => oninput(event.target.value), ...more };
  const labelled = h("label", { for: id }, label);
  if (kind === "checkbox") {
    const toggled = (event) => oninput(event.target.checked);
    return h(
      "p",
      { class: "field check", key: name },
      h("input", { ...props, type: kind, checked: Boolean(value), oninput: toggled }),
      labelled,
    );
  }
  const inputs = {
    area: () => h("textarea", { rows: 5, ...props, value }),
    select: () => h(
      "select",
      { ...props, value },
      options.map(([option, text]) => (
        h("option", { key: option, value: option, selected: option === value }, text)
      )),
    ),
  };
  const input = inputs[kind]?.() ?? h("input", { ...props, type: kind, value });
  return h("p", { class: "field", key: name }, labelled, input, hint && h("small", {}, hint));
}

// The current dialog.
export function dialog() {
  const current = state.dialog;
  if (!current) return null;
  const { act, fields = [], hasSteps, isBusy, isDangerous, isStopped, text, values } = current;
  const submitted = (event) => {
    event.preventDefault();
    submitDialog();
  };
  const cancelled = (event) => {
    event.preventDefault();
    closeDialog();
  };
  // A browser lets a page ignore Esc only once.
  const closed = ({ target }) => {
    if (target.isConnected && state.dialog?.isBusy) target.showModal();
    else if (target.isConnected) closeDialog();
  };
  const change = (name) => (value) => {
    values[name] = value;
    update();
  };
  const closeText = !act ? "Close" : isBusy && hasSteps ? "Stop" : current.closeText ?? "Cancel";
  const canClose = !isBusy || (hasSteps && !isStopped);
  const submitProps = { class: isDangerous ? "dangerous" : "main", "aria-disabled": `${isBusy}` };
  return h(
    "dialog",
    {
      key: "dialog",
      class: isDangerous ? "danger" : null,
      "aria-labelledby": "dialog-title",
      created: (node) => queueMicrotask(() => node.showModal()),
      oncancel: cancelled,
      onclose: closed,
    },
    h(
      "form",
      { onsubmit: submitted },
      h("h2", { id: "dialog-title" }, current.title),
      text && h("p", {}, text),
      fields.map((item) => (
        field({ ...item, value: values[item.name], oninput: change(item.name) })
      )),
      // The footer stays visible when the fields scroll.
      h(
        "div",
        { key: "footer", class: "footer" },
        current.progress &&
          h("p", { role: "status" }, current.progress, isStopped && "; stopping after this step"),
        current.problem && errorText(current.problem),
        h(
          "p",
          { class: "buttons" },
          state.nextNode && button(`Switch to node ${state.nextNode.node}`, switchNode),
          button(closeText, closeDialog, { disabled: !canClose }),
          act && h("button", { type: "submit", ...submitProps }, current.verb),
        ),
      ),
    ),
  );
}
