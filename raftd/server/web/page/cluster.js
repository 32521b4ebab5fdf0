// The state of the cluster as a sentence and as a diagram, and its changes of leader.

import { count, moment, plural } from "./format.js";
import { h } from "./h.js";
import { isDisconnected, quiet } from "./parts.js";

export function describeCluster({ leader, term, nodes, node }) {
  if (!leader) return "No leader is known.";
  const leadership = `Node ${leader} is the leader in term ${term}.`;
  if (nodes.some((other) => other.is_heard === null)) return leadership;
  const silent = nodes.filter(isDisconnected);
  const names = silent.map((other) => `node ${other.node}`).join(", ");
  const connection = silent.length
    ? `Node ${node} is not connected to ${names}.`
    : nodes.length === 1 ? "The node is running." : `All ${nodes.length} nodes are connected.`;
  return `${leadership} ${connection} ${describeTolerance(nodes)}`;
}

function describeTolerance(nodes) {
  const voters = nodes.filter((node) => node.state === "voter");
  const failures = Math.ceil(voters.length / 2) - 1 - voters.filter(isDisconnected).length;
  if (failures < 0) return "This node is not connected to a majority.";
  if (voters.length === 1) return "With one voter, the cluster tolerates no failure.";
  if (failures === 0) return "The cluster cannot tolerate another failure.";
  return `The cluster tolerates ${plural(failures, "more failure")}.`;
}

export function leaderChanges(roles) {
  if (!roles.length) return quiet("None since this node started.");
  const describeChange = ({ role, leader, term, reason }) => {
    if (role === "leader") return `this node became leader in term ${term}: ${reason}`;
    if (leader) return `node ${leader} became leader in term ${term}`;
    return `${role}, term ${term}: ${reason}`;
  };
  return h(
    "ol",
    { class: "log" },
    [...roles].reverse().map((change) => h(
      "li",
      { key: `${change.time} ${change.term} ${change.role} ${change.leader}` },
      h("time", {}, moment(change.time)),
      describeChange(change),
    )),
  );
}

// -- the diagram --------------------------------------------------------------------------------

const WIDTH = 520;
const HEIGHT = 270;
const LEADER = { x: WIDTH / 2, y: 62, radius: 34, label: -42 };

// The leader is above the other nodes, which are in a row.
export function clusterPicture({ nodes, leader }) {
  const leaderNode = nodes.find((node) => node.node === leader && !isDisconnected(node));
  const others = nodes.filter((node) => node !== leaderNode);
  const places = others.map((node, index) => ({
    node,
    x: ((index + 0.5) * WIDTH) / others.length,
    y: leaderNode ? 200 : 130,
    radius: 28,
    label: 46,
    lag: lag(node, leaderNode),
  }));
  const all = leaderNode ? [{ node: leaderNode, ...LEADER }, ...places] : places;
  const description = all.map(({ node, lag: entries }) => {
    const role = `node ${node.node}: ${describeRole(node, leader)}`;
    return entries ? `${role}, lag ${count(entries)} entries` : role;
  });
  return h(
    "figure",
    { class: "cluster-picture" },
    h(
      "svg",
      {
        viewBox: `0 0 ${WIDTH} ${HEIGHT}`,
        role: "img",
        "aria-label": `The cluster. ${description.join("; ")}`,
      },
      leaderNode && places.map(connection),
      all.map((place) => circle(place, leader)),
    ),
  );
}

// The number of entries that the node lacks, or null if it is unknown.
function lag(node, leaderNode) {
  if (!leaderNode?.status || node.match_index === null) return null;
  return Math.max(0, leaderNode.status.last_index - node.match_index);
}

function connection({ node, x, y, lag: entries }) {
  const isBroken = isDisconnected(node);
  const side = x < LEADER.x ? -1 : 1;
  const line = { x1: LEADER.x, y1: LEADER.y, x2: x, y2: y };
  const label = {
    class: "lag",
    x: (LEADER.x + x) / 2 + side * 12,
    y: (LEADER.y + y) / 2,
    "text-anchor": side < 0 ? "end" : "start",
  };
  return h(
    "g",
    { key: `line ${node.node}` },
    h("line", { class: isBroken ? "link broken" : "link", ...line }),
    !isBroken && entries !== null &&
      h("text", label, entries ? `lag ${count(entries)}` : "in sync"),
  );
}

function circle({ node, x, y, radius, label }, leader) {
  const role = node.node === leader ? "leader" : node.status?.role;
  const text = { x, "text-anchor": "middle" };
  return h(
    "g",
    { key: node.node, class: `node ${isDisconnected(node) ? "silent" : role}` },
    h("circle", { cx: x, cy: y, r: radius }),
    h("text", { ...text, class: "number", y: y + 6 }, node.node),
    h(
      "text",
      { ...text, y: y + label },
      `${describeRole(node, leader)}${node.is_self ? ", this node" : ""}`,
    ),
  );
}

function describeRole(node, leader) {
  if (isDisconnected(node)) return "not connected";
  if (node.node === leader) return "★ leader";
  return node.state === "learner" ? "learner" : (node.status?.role ?? node.state);
}
