// The members of the cluster and their administration.

import { openDialog, runAction } from "./actions.js";
import { call, get, path } from "./api.js";
import { canOperate, nodeAddress, state } from "./app.js";
import { clusterPicture, leaderChanges } from "./cluster.js";
import { count, latency, plural, shortSpan, size } from "./format.js";
import { h } from "./h.js";
import { chartSection, newCharts, updateCharts } from "./series.js";
import { button, command, isDisconnected, link, mark, quiet, table } from "./parts.js";

const CHARTS = [
  ["Commit latency", latency, { commit_p50_s: "p50", commit_p99_s: "p99" }],
  ["Disk sync latency", latency, { fsync_p99_s: "p99" }],
];

export function nodesView() {
  const chartView = newCharts("/v1/series");
  return {
    title: "Nodes",
    summaryReceived: (summary) => summary.cluster && updateCharts(chartView, summary),
    render: () => {
      const { summary, session } = state;
      const heading = h("h1", {}, "Nodes");
      if (summary ? !summary.cluster : !session.sees_all) {
        const text = "You need the right to read all tubes or to operate the cluster.";
        return [heading, quiet(text)];
      }
      if (!summary) return [heading, quiet("Loading …")];
      const { nodes, cluster } = summary;
      return [
        heading,
        h("p", { class: "lead" }, describeNodes(nodes, cluster)),
        table({
          caption: "Nodes",
          columns: columns(summary),
          rows: nodes,
          key: (node) => node.node,
          empty: "No nodes.",
        }),
        cluster.removed.length > 0 && quiet(`Removed: ${cluster.removed.join(", ")}.`),
        canOperate() && [
          h(
            "p",
            { class: "buttons" },
            button("Add a node …", summary.auto_membership ? explainAutoJoin : add),
            link("/v1/backup", "Download a backup", { class: "button", onclick: downloadBackup }),
          ),
          quiet(
            "A backup contains all acknowledged jobs, for “raftd restore”. It is not encrypted; " +
              "“raftd backup --passphrase-file” writes an encrypted one.",
          ),
        ],
        h(
          "div",
          { key: "cluster", class: "split" },
          h("section", {}, h("h2", {}, "Replication"), clusterPicture(summary)),
          h("section", {}, h("h2", {}, "Recent leader changes"), leaderChanges(summary.roles)),
        ),
        chartSection(chartView, CHARTS),
      ];
    },
  };
}

// A page does not learn why a download fails, so first check that the node can read the cluster.
function downloadBackup(event) {
  event.preventDefault();
  const { href } = event.target;
  runAction("Download a backup", async () => {
    await get("/v1/users", { limit: 1 });
    Object.assign(document.createElement("a"), { href, download: "" }).click();
    return "The download starts when the node has written the backup.";
  });
}

function describeNodes(nodes, cluster) {
  const silent = nodes.filter(isDisconnected).length;
  const isComplete = nodes.every((node) => node.is_heard);
  return [
    plural(nodes.length, "node"),
    silent > 0 && `, ${silent} not connected`,
    isComplete && ", all connected",
    ".",
    !cluster.is_settled && " A membership change is in progress.",
  ];
}

function columns(summary) {
  const leaderStatus = summary.nodes.find((node) => node.node === summary.leader)?.status;
  // A column with a value from the status that the node has reported.
  const reported = (label, cell) => ({
    label,
    number: true,
    cell: ({ status }) => (status ? cell(status) : "–"),
  });
  return [
    { label: "Node", cell: name },
    { label: "Role", cell: (node) => role(node, summary.leader) },
    { label: "Lag", number: true, cell: (node) => lag(node, summary.leader, leaderStatus) },
    reported("Applied", (status) => count(status.applied_index)),
    reported("Snapshot", snapshot),
    reported("Disk free", (status) => [
      size(status.free_bytes),
      status.is_low_on_disk && mark("low", "problem"),
      h("small", { class: "line" }, `log ${size(status.log_bytes)}`),
    ]),
    reported("Memory", memory),
    reported("Clients", (status) => count(status.clients)),
    reported("Uptime", (status) => [
      shortSpan(status.uptime_s),
      h("small", { class: "line" }, `v${status.version}`),
    ]),
    ...(canOperate() ? [{ label: "Actions", cell: (node) => actions(node, summary) }] : []),
  ];
}

function name(node) {
  const text = `node ${node.node}`;
  const hasPage = node.http && !node.is_self && node.is_heard;
  return [
    hasPage ? link(nodeAddress(`${location.protocol}//${node.http}`, "#/nodes"), text) : text,
    node.is_self && mark("this node"),
    isDisconnected(node) && mark("not connected", "problem"),
    node.status?.is_draining && mark("draining", "warn"),
  ];
}

function role(node, leader) {
  if (node.node === leader) return "★ leader";
  return node.state === "voter" ? (node.status?.role ?? "voter") : node.state;
}

function lag(node, leader, leaderStatus) {
  if (node.node === leader || !leaderStatus || node.match_index === null) return "–";
  return count(Math.max(0, leaderStatus.last_index - node.match_index));
}

function memory(status) {
  if (!status.max_memory_bytes) return "–";
  const limit = h("small", { class: "line" }, `of ${size(status.max_memory_bytes)}`);
  return [size(status.memory_bytes), limit];
}

function snapshot(status) {
  if (!status.snapshot_index) return "none yet";
  const entry = h("small", { class: "line" }, `entry ${count(status.snapshot_index)}`);
  return [size(status.snapshot_bytes), entry];
}

// -- membership changes -------------------------------------------------------------------------

function actions(node, summary) {
  const canLead = node.node !== summary.leader && node.state === "voter" && node.is_heard;
  return h(
    "span",
    { class: "buttons" },
    canLead && button("Make leader …", () => transfer(node.node)),
    node.state === "voter" && isDisconnected(node) &&
      button("Replace …", () => replace(node, summary)),
    node.state === "learner" && button("Promote …", () => promote(node.node)),
    summary.nodes.length > 1 &&
      button("Remove …", () => remove(node, summary), { class: "dangerous" }),
  );
}

function transfer(node) {
  openDialog({
    title: `Transfer leadership to node ${node}?`,
    text: "Requests are delayed by a few milliseconds.",
    verb: "Transfer leadership",
    act: async () => {
      await call("POST", "/v1/cluster/transfer", { node });
      return `Node ${node} is the leader.`;
    },
  });
}

function promote(node) {
  openDialog({
    title: `Promote node ${node} to a voter?`,
    text: "The node must have caught up. Learners are also promoted automatically.",
    verb: "Promote",
    act: async () => {
      await call("POST", path("v1", "cluster", "members", node, "promote"));
      return `Node ${node} is a voter.`;
    },
  });
}

const confirmation = (node) => ({
  name: "id",
  label: `To confirm, enter the id of the node: ${node}`,
  required: true,
  pattern: String(node),
});

function remove({ node, is_self: isSelf }, { nodes }) {
  const voters = nodes.filter((other) => other.state === "voter" && other.node !== node).length;
  openDialog({
    title: `Remove node ${node} permanently?`,
    text: [
      "The node's id and data directory cannot be reused. ",
      `${plural(voters, "voter remains", "voters remain")}, `,
      `of which ${Math.ceil(voters / 2) - 1} can fail.`,
      isSelf && " This page comes from that node.",
    ],
    verb: `Remove node ${node}`,
    isDangerous: true,
    fields: [confirmation(node)],
    act: async () => {
      await call("DELETE", path("v1", "cluster", "members", node));
      return `Removed node ${node}.`;
    },
  });
}

const SERVE_AUTO = "raftd serve --config FILE --node auto";

function replace({ node, host }, summary) {
  const advice = `If node ${node} still has its data, restart it instead. `;
  if (summary.auto_membership) {
    openDialog({
      title: `Replace node ${node}`,
      text: [
        advice,
        `Otherwise, start a node with an empty data directory at ${host}:`,
        command(SERVE_AUTO),
        `It receives a new id and replaces node ${node} automatically.`,
      ],
    });
    return;
  }
  openDialog({
    title: `Replace node ${node}?`,
    text: [advice, "Otherwise, remove it permanently. Then start its replacement."],
    verb: "Remove and continue",
    isDangerous: true,
    fields: [confirmation(node)],
    act: async () => {
      const cluster = await call("DELETE", path("v1", "cluster", "members", node));
      showJoinCommand(node, cluster);
    },
  });
}

function showJoinCommand(old, { node, members, removed }) {
  const id = Math.max(...members.map((member) => member.node), ...removed) + 1;
  const { host, client } = members.find((member) => member.node === node);
  // A shell would take the brackets of an IPv6 address for a pattern.
  const address = host.includes(":") ? `'[${host}]:${client}'` : `${host}:${client}`;
  const seed = client ? address : "HOST:PORT";
  const isSecure = location.protocol === "https:";
  openDialog({
    title: `Start node ${id}`,
    text: [
      `Node ${old} was removed. In the configuration file, change its id to ${id}, and its `,
      "host if that has changed. ",
      isSecure && [
        "Create a certificate, and copy it to the host:",
        command(`raftd tls renew --config FILE --node ${id}`),
      ],
      "Then start the node:",
      command(`raftd serve --join ${seed} --node ${id} --config FILE`),
      "It becomes a voter once it has caught up.",
    ],
  });
}

function explainAutoJoin() {
  openDialog({
    title: "Add a node",
    text: [
      "The cluster assigns node ids. On a new host that is listed in the configuration, run:",
      command(SERVE_AUTO),
    ],
  });
}

function add() {
  const port = { kind: "number", max: 65535 };
  openDialog({
    title: "Add a node",
    text: [
      "Usually the node adds itself: ",
      h("code", {}, "raftd serve --join HOST:PORT --node ID"),
      ". Use this form for a node that was started without that option. It is a learner until it " +
        "has caught up.",
    ],
    verb: "Add node",
    fields: [
      { name: "node", label: "Node id (must be new)", kind: "number", min: 1, required: true },
      { name: "host", label: "Host (reachable from other nodes)", required: true },
      {
        ...port,
        name: "peer",
        label: "Port of the peer listener",
        min: 1,
        value: "11302",
        required: true,
      },
      {
        ...port,
        name: "client",
        label: "Port of the client listener",
        min: 0,
        value: "11301",
        hint: "0: none",
      },
    ],
    act: async ({ node, host, peer, client }) => {
      await call("POST", "/v1/cluster/members", {
        node: Number(node),
        host,
        peer: Number(peer),
        client: Number(client),
      });
      return `Added node ${node} as a learner.`;
    },
  });
}
