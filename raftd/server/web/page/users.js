// Users and the audit log. Users can only be changed on the command line.

import { get } from "./api.js";
import { state, update } from "./app.js";
import { count, moment, span } from "./format.js";
import { h } from "./h.js";
import { button, errorText, facts, pager, quiet, table } from "./parts.js";

export function usersView() {
  const view = { title: "Users", users: null, records: null, pageStarts: [""], problem: "" };
  view.reload = async () => {
    if (!state.session?.operates) return;
    const { pageStarts } = view;
    try {
      const [users, records] = await Promise.all([
        get("/v1/users"),
        get("/v1/audit", { before: pageStarts.at(-1) }),
      ]);
      // The user may have moved to another page.
      if (pageStarts === view.pageStarts) Object.assign(view, { users, records, problem: "" });
    } catch (problem) {
      view.problem = problem.message;
    }
    update();
  };
  view.render = () => [
    h("h1", {}, "Users"),
    state.session.has_users
      ? ownPermissions()
      : h(
          "p",
          {},
          "Authentication is disabled: every client has full access. ",
          h("code", {}, "raftd init"),
          " creates the first user.",
        ),
    view.problem && errorText(view.problem),
    state.session.operates && [users(view), auditLog(view)],
  ];
  return view;
}

const describeGrant = (grant) => `${grant.is_denied ? "not " : ""}${grant.right} ${grant.tubes}`;
const describeGrants = (grants) => grants.map(describeGrant).join(", ") || "none";

function ownPermissions() {
  const { user, grants, is_read_only: isReadOnly } = state.session;
  return facts([
    ["User", user],
    ["Permissions", user && describeGrants(grants)],
    ["This page", isReadOnly && "read-only"],
  ]);
}

function describeQuota({ quota }) {
  const limits = [
    [quota.jobs_per_s, "jobs/s"],
    [quota.bytes_per_s, "bytes/s"],
    [quota.connections, "connections"],
    [quota.tubes, "tubes"],
  ];
  const texts = limits.map(([maximum, unit]) => maximum && `${count(maximum)} ${unit}`);
  return texts.filter(Boolean).join(", ") || "none";
}

function describeCredentials({ tokens, has_password: hasPassword }) {
  const names = tokens.map(({ name, left_s: remaining }) => (
    remaining === null ? `token ${name}` : `token ${name} (expires in ${span(remaining)})`
  ));
  if (hasPassword) names.push("password");
  return names.join(", ") || "none";
}

function users(view) {
  if (!state.session.has_users || !view.users) return null;
  return table({
    caption: "Users",
    columns: [
      { label: "User", cell: (user) => user.name },
      { label: "Permissions", cell: (user) => describeGrants(user.grants) },
      { label: "Credentials", cell: describeCredentials },
      { label: "Quota", cell: describeQuota },
    ],
    rows: view.users.users,
    key: (user) => user.name,
    empty: "No users.",
  });
}

function auditLog(view) {
  const { pageStarts, problem, records } = view;
  const heading = h("h2", {}, "Audit log");
  const refresh = h("p", {}, button("Refresh", view.reload));
  if (!records) return [heading, refresh, !problem && quiet("Loading …")];
  const go = (pageStarts) => {
    view.pageStarts = pageStarts;
    records.more = false; // until the page has arrived
    view.reload();
  };
  return [
    heading,
    table({
      caption: "Audit log",
      columns: [
        { label: "Time", cell: (record) => h("time", {}, moment(record.time)) },
        { label: "User", cell: (record) => record.user || "–" },
        { label: "Action", cell: (record) => record.what },
        { label: "Object", cell: (record) => record.to },
        { label: "Jobs", number: true, cell: (record) => (record.jobs ? count(record.jobs) : "") },
        { label: "Node", number: true, cell: (record) => record.node },
      ],
      rows: records.records,
      key: (record) => record.number,
      empty: "No records.",
    }),
    pager({ pageStarts, next: records.more && records.records.at(-1).number, go }),
    refresh,
  ];
}
