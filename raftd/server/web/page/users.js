// Users and the audit log.

import { get } from "./api.js";
import { state } from "./app.js";
import { count, moment, span } from "./format.js";
import { h } from "./h.js";
import { newPagedList, pagedList, reloadList, updateList } from "./paged_list.js";
import { button, facts, table } from "./parts.js";
import { explainAddUser, userButtons } from "./user_actions.js";

const FRESH_MS = 5000;

export function usersView() {
  const users = newPagedList("users", loadUsers, FRESH_MS);
  const records = newPagedList("audit log", loadRecords, FRESH_MS);
  const getLists = () => (state.session.operates ? [users, records] : []);
  const reload = () => getLists().forEach(reloadList);
  return {
    title: "Users",
    summaryReceived: () => getLists().forEach(updateList),
    reload,
    render: () => {
      const { has_users: hasUsers, operates } = state.session;
      return [
        h("h1", {}, "Users"),
        hasUsers
          ? ownPermissions()
          : h(
              "p",
              {},
              "Authentication is disabled: every client has full access. ",
              h("code", {}, "raftd init"),
              " creates the first user.",
            ),
        operates && hasUsers && h(
          "section",
          { key: "users" },
          h("p", {}, button("Add a user …", explainAddUser)),
          pagedList(users, userTable),
        ),
        operates && h(
          "section",
          { key: "records" },
          h("h2", {}, "Audit log"),
          pagedList(records, recordTable),
          h("p", { key: "refresh" }, button("Refresh", reload)),
        ),
      ];
    },
  };
}

async function loadUsers(after) {
  const { users: rows, more } = await get("/v1/users", { after });
  return { rows, next: more && rows.at(-1).name };
}

async function loadRecords(before) {
  const { records: rows, more } = await get("/v1/audit", { before });
  return { rows, next: more && rows.at(-1).number };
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

function userTable(rows) {
  return table({
    caption: "Users",
    columns: [
      { label: "User", cell: (user) => user.name },
      { label: "Permissions", cell: (user) => describeGrants(user.grants) },
      { label: "Credentials", cell: describeCredentials },
      { label: "Quota", cell: describeQuota },
      { label: "Actions", cell: userButtons },
    ],
    rows,
    key: (user) => user.name,
    empty: "No users.",
  });
}

function recordTable(rows) {
  return table({
    caption: "Audit log",
    columns: [
      { label: "Time", cell: (record) => h("time", {}, moment(record.time)) },
      { label: "User", cell: (record) => record.user || "–" },
      { label: "Action", cell: (record) => record.what },
      { label: "Object", cell: (record) => record.to },
      { label: "Jobs", number: true, cell: (record) => (record.jobs ? count(record.jobs) : "") },
      { label: "Node", number: true, cell: (record) => record.node },
    ],
    rows,
    key: (record) => record.number,
    empty: "No records.",
  });
}
