// The policy of a tube.

import { openDialog } from "./actions.js";
import { call, get, path, withParameters } from "./api.js";
import { isAllowed } from "./app.js";
import { h } from "./h.js";
import { requireJson } from "./json.js";
import { button, facts, mark, quiet } from "./parts.js";

// Return a function that changes the policy that the user has seen. After a conflict, its error
// shows the current policy, which the next call changes.
function makeChange({ name, policy: seen }) {
  const url = path("v1", "tubes", name, "policy");
  let version = seen?.version ?? 0;
  return async (method, body, options = {}) => {
    try {
      await call(method, withParameters(url, { version, ...options }), body);
    } catch (problem) {
      if (problem.name !== "policy-changed") throw problem;
      const current = await get(url).catch((error) => {
        if (error.name !== "no-policy") throw error;
      });
      version = current?.version ?? 0;
      const change = current ? `changed to ${JSON.stringify(current.policy)}` : "removed";
      throw new Error(`The policy was meanwhile ${change}. To continue anyway, submit again.`);
    }
  };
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
  const change = makeChange(view);
  const value = JSON.stringify(view.policy?.policy ?? {}, null, 2);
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
      await change("PUT", requireJson(text, "The policy"), { override: true });
      return "Saved the policy.";
    },
  });
}

function removePolicy(view) {
  const change = makeChange(view);
  openDialog({
    title: `Remove the policy of ${view.name}?`,
    text: "Dead jobs stay dead.",
    verb: "Remove",
    isDangerous: true,
    act: async () => {
      await change("DELETE");
      return "Removed the policy.";
    },
  });
}
