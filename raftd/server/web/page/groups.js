// The largest groups of a tube, and what blocks each.

import { get, path } from "./api.js";
import { update } from "./app.js";
import { count, plural } from "./format.js";
import { h } from "./h.js";
import { showGroup } from "./job_list.js";
import { button, errorText, jobLink, quiet, table } from "./parts.js";

const GROUPS_SHOWN = 10;
const FRESH_MS = 3000;

export const newGroupList = (name) => ({ name, groups: [], total: 0, problem: "", loadedAt: 0 });

// Load the groups again unless they are recent. `tube` is from the last summary.
export async function updateGroups(list, tube) {
  if (!tube.groups) Object.assign(list, newGroupList(list.name));
  if (!tube.groups || Date.now() - list.loadedAt < FRESH_MS) return;
  list.loadedAt = Date.now();
  try {
    const found = await get(path("v1", "tubes", list.name, "groups"), { limit: GROUPS_SHOWN });
    Object.assign(list, found, { problem: "" });
  } catch (error) {
    list.problem = error.name === "no-such-tube" ? "" : error.message;
  }
  update();
}

const BLOCKERS = {
  reserved: ", which is reserved",
  retry: ", which waits for a retry",
  held: ", which is dead or buried",
};

function describeBlocker({ blocked_by: reason, blocker, reserved }) {
  if (!reason) return h("span", { class: "none" }, "–");
  if (!blocker) return plural(reserved, "reserved job");
  const props = { class: reason === "held" ? "held" : null };
  return h("span", props, jobLink(blocker), BLOCKERS[reason]);
}

// `jobs`: the tube's list of jobs.
export function groupTable({ groups, total, problem }, jobs) {
  const number = (label, key) => ({ label, number: true, cell: (group) => count(group[key]) });
  const showJobs = ({ name }) => (
    button(name, () => showGroup(jobs, name), { class: "as-link excerpt", title: name })
  );
  const columns = [
    { label: "Group", cell: showJobs },
    number("Jobs", "jobs"),
    number("Ready", "ready"),
    number("Blocked", "blocked"),
    number("Reserved", "reserved"),
    { label: "Blocked by", cell: describeBlocker },
  ];
  return (total > 0 || problem) && h(
    "section",
    { key: "groups", class: "groups" },
    h("h2", {}, "Groups"),
    problem && errorText(`Cannot load the groups. ${problem}`),
    total > 0 && table({ caption: "Groups", columns, rows: groups, key: ({ name }) => name }),
    total > groups.length && quiet(`Showing the largest ${groups.length} of ${count(total)}.`),
  );
}
