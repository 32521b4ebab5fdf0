// What needs attention. The node finds and words the symptoms (`raftd/server/listeners/attention`).

import { h } from "./h.js";
import { link, mark, noneFound, quiet, tubeAddress } from "./parts.js";

// For each kind of symptom: its label, the section of the tube's page that shows the cause, and the
// text of the link to it.
const KINDS = {
  "node-down": ["Down"],
  "node-lagging": ["Lagging"],
  "node-limit": ["Near a limit"],
  full: ["Full", "charts", "Show the charts"],
  "no-workers": ["No workers", "charts", "Show the charts"],
  failures: ["Failing", "errors", "Show the errors"],
  "most-fail": ["Mostly failing", "errors", "Show the errors"],
  blocked: ["Blocked", "groups", "Show the groups"],
  idle: ["No progress", "charts", "Show the charts"],
  held: ["Group held", "groups", "Show the groups"],
  stalled: ["Stalled", "charts", "Show the charts"],
  lost: ["Jobs lost", "charts", "Show the charts"],
  late: ["Long wait", "charts", "Show the times"],
  stuck: ["Stuck job", "charts", "Show the charts"],
  silent: ["Silent worker"],
  slow: ["Slow", "charts", "Show the times"],
  growing: ["Growing", "charts", "Show the charts"],
  schedule: ["Missed runs"],
  dead: ["Dead jobs", "errors", "Show the errors"],
  draining: ["Draining", "charts", "Show the charts"],
  refused: ["Puts refused"],
  certificate: ["Certificate"],
  backlog: ["Growing"],
  deaths: ["Dead jobs"],
};
const COLORS = { critical: "problem", warning: "warn", notice: "notice" };

// Color is not the only sign of the level.
const label = ({ kind, level }) => (
  mark([h("span", { class: "hidden" }, `${level}: `), KINDS[kind][0]], COLORS[level])
);

// The node puts commands in backticks.
const withCommands = (advice) => advice.split("`").map((part, index) => (
  index % 2 ? h("code", {}, part) : part
));

// Show the first symptom in full, then the other texts, then the advice of `advised` symptoms.
const sentences = (first, texts, advised) => h(
  "span",
  { class: "sentences" },
  h("b", {}, first.text),
  [first.detail, ...texts].filter(Boolean).map((text) => h("span", {}, text)),
  [...new Set(advised.map(({ advice }) => advice))].filter(Boolean).map((advice) => (
    h("span", {}, withCommands(advice))
  )),
);

// Return the title of a concern, the address of its cause, and the text of the link to it.
function locate({ subject, name, symptoms: [worst] }) {
  if (subject === "node") return [`Node ${name}`, "#/nodes", "Show the nodes"];
  if (subject === "cluster") return [`Cluster ${name}`, "#/tubes", "Show the tubes"];
  if (subject === "schedule") return [`Schedule ${name}`, "#/schedules", "Show the schedules"];
  if (worst.kind === "silent") return [name, "#/workers", "Show the workers"];
  const [, section, text] = KINDS[worst.kind];
  return [name, `${tubeAddress(name)}/${section}`, text];
}

function concernRow(concern) {
  const [worst, ...others] = concern.symptoms;
  const [title, address, text] = locate(concern);
  return h(
    "li",
    { key: `${concern.subject} ${concern.name}`, class: worst.level },
    h("span", { class: "subject" }, link(address, title), label(worst)),
    sentences(worst, others.map((other) => other.text), concern.symptoms),
    worst.job ? link(`#/job/${worst.job}`, `Open job ${worst.job}`) : link(address, text),
  );
}

export function concernList({ attention, nodes }) {
  const { concerns = [], more } = attention ?? {};
  const isKnown = attention && nodes.every((node) => node.is_heard !== null);
  const empty = isKnown
    ? h("p", { class: "all-well" }, noneFound("Nothing needs attention"))
    : quiet("Loading …");
  return h(
    "section",
    { class: "attention", "aria-label": "Needs attention" },
    concerns.length
      ? [h("h2", {}, "Needs attention"), h("ol", { class: "concerns" }, concerns.map(concernRow))]
      : empty,
    more && quiet(`Only the worst ${concerns.length} are listed.`),
  );
}

// The symptoms of one tube.
export function symptomList(symptoms) {
  const row = (symptom) => h(
    "li",
    { key: symptom.kind, class: symptom.level },
    h("span", { class: "subject" }, label(symptom)),
    sentences(symptom, [], [symptom]),
    symptom.job && link(`#/job/${symptom.job}`, `Open job ${symptom.job}`),
  );
  return symptoms.length > 0 && h("ol", { class: "concerns symptoms" }, symptoms.map(row));
}
