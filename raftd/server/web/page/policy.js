// The policy of a tube.

import { openDialog } from "./actions.js";
import { call, path, withParameters } from "./api.js";
import { isAllowed } from "./app.js";
import { h } from "./h.js";
import { requireJson } from "./json.js";
import { button, facts, mark, quiet } from "./parts.js";

function policyPath({ name, policy: current }, options = {}) {
  const parameters = { version: current?.version ?? 0, ...options };
  return withParameters(path("v1", "tubes", name, "policy"), parameters);
}

const describe = (value = "none") => (typeof value === "string" ? value : JSON.stringify(value));

export function policySection(view) {
  const { name, policy: current } = view;
  const canManage = isAllowed("manage", name);
  if (current === undefined) return quiet("Loading …");
  if (!current) {
    return [
      quiet("No policy: the tube behaves as in beanstalkd."),
      canManage && button("Set a policy …", () => setPolicy(view)),
    ];
  }
  const { policy, declared } = current;
  const rows = Object.keys({ ...policy, ...declared?.policy }).map((field) => {
    const [value, original] = [policy[field], declared?.policy[field]].map(describe);
    if (!declared || value === original) return [field, value];
    return [field, [`${value} `, mark("override", "warn"), ` The task declares ${original}.`]];
  });
  return [
    facts([["Version", current.version], ...rows]),
    canManage && h(
      "p",
      { class: "buttons" },
      button("Change …", () => setPolicy(view)),
      button("Remove policy …", () => removePolicy(view), { class: "dangerous" }),
    ),
  ];
}

const EXAMPLE = { max_attempts: 5, dead_letter: "dead", time_limit_s: 300 };

function setPolicy(view) {
  const url = policyPath(view, { override: true });
  const value = JSON.stringify(view.policy?.policy ?? { max_attempts: 5 }, null, 2);
  openDialog({
    title: `Policy of ${view.name}`,
    text: [
      "A JSON document (see ",
      h("code", {}, "raftd docs policies"),
      "), such as:",
      h("code", { class: "command" }, JSON.stringify(EXAMPLE, null, 1)),
    ],
    verb: "Save",
    fields: [{ name: "text", label: "Policy (JSON)", kind: "area", rows: 12, value }],
    act: async ({ text }) => {
      await call("PUT", url, requireJson(text, "The policy"));
      return "Saved the policy.";
    },
  });
}

function removePolicy(view) {
  const url = policyPath(view);
  openDialog({
    title: `Remove the policy of ${view.name}?`,
    text: "Dead jobs stay dead.",
    verb: "Remove",
    isDangerous: true,
    act: async () => {
      await call("DELETE", url);
      return "Removed the policy.";
    },
  });
}
