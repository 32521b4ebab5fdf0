// The workers of all readable tubes.

import { openDialog } from "./actions.js";
import { call, get, path } from "./api.js";
import { canOperate, state } from "./app.js";
import { count, span } from "./format.js";
import { h } from "./h.js";
import { newPagedList, pagedList, reloadList, updateList } from "./paged_list.js";
import { button, excerpt, jobLink, mark, noneFound, quiet, table, tubeLink } from "./parts.js";

const PAGE_SIZE = 100;
const FRESH_MS = 2000;
// The number of tubes and of jobs that a row shows.
const MAX_LINKS = 3;

export function workersView() {
  const list = newPagedList("workers", loadPage, FRESH_MS);
  return {
    title: "Workers",
    summaryReceived: () => updateList(list),
    reload: () => reloadList(list),
    render: () => [
      h("h1", {}, "Workers"),
      pagedList(list, (rows) => h("div", { class: "workers" }, table({
        caption: "Workers",
        columns: columns(),
        rows,
        key: (worker) => worker.id,
        empty: noneFound("No workers"),
      }))),
      quiet("A worker is a client that holds jobs or waits for them. Jobs that were reserved " +
        "over HTTP have no session, and are listed only on the page of their tube."),
    ],
  };
}

// The node limits the work for each request, so a reply can have fewer workers than requested.
async function loadPage(start) {
  const page = { workers: [], after: start, more: true };
  while (page.more && page.workers.length < PAGE_SIZE) {
    const limit = PAGE_SIZE - page.workers.length;
    const step = await get("/v1/workers", { after: page.after, limit });
    Object.assign(page, step, { workers: [...page.workers, ...step.workers] });
  }
  return { rows: page.workers, next: page.more && page.after };
}

const MARKS = { silent: "warn", disconnected: "problem" };

const columns = () => [
  { label: "Worker", cell: ({ id, name }) => (name ? excerpt(name) : `connection ${id}`) },
  { label: "State", cell: ({ state: word }) => (MARKS[word] ? mark(word, MARKS[word]) : word) },
  { label: "Id", cell: (worker) => worker.id },
  state.session.has_users && { label: "User", cell: (worker) => worker.user ?? "–" },
  { label: "Node", number: true, cell: (worker) => worker.node ?? "–" },
  { label: "Tubes", cell: ({ tubes }) => links(tubes, tubeLink) },
  { label: "Reserved", number: true, cell: (worker) => count(worker.reserved) },
  { label: "Oldest jobs", cell: ({ jobs }) => links(jobs, jobLink) },
  { label: "Running for", number: true, cell: (worker) => span(worker.running_for_s) },
  canOperate() && { label: "Actions", cell: endButton },
].filter(Boolean);

const links = (items, toLink) => [
  items.slice(0, MAX_LINKS).map((item, index) => [index > 0 && ", ", toLink(item)]),
  items.length > MAX_LINKS && h("span", { title: items.join(", ") }, ", …"),
];

function endButton({ id, name }) {
  const confirm = () => openDialog({
    title: `End the session of worker ${id}?`,
    text: [
      name && ["The worker’s name is ", h("bdi", {}, `“${name}”`), ". "],
      "Its jobs are returned, and each job that has started incurs a failed attempt. The " +
        "process is not stopped, so a job can run twice at the same time.",
    ],
    verb: "End session",
    isDangerous: true,
    act: async () => {
      await call("DELETE", path("v1", "workers", id));
      return `Ended the session of worker ${id}.`;
    },
  });
  const props = { class: "dangerous", "aria-label": `End session of worker ${id}` };
  return h("span", { class: "buttons" }, button("End session …", confirm, props));
}
