// The page layout, and routing by URL fragment.

import { ignoreRepeat, openDialog, restoreFocus } from "./actions.js";
import {
  closeMessage,
  drawIfScheduled,
  live,
  mustSignIn,
  resumeSession,
  signOut,
  start,
  state,
  stayOnNode,
  switchNode,
  update,
} from "./app.js";
import { span } from "./format.js";
import { h, render } from "./h.js";
import { jobView } from "./job.js";
import { nodesView } from "./nodes.js";
import { overviewView } from "./overview.js";
import { actionButton, button, dialog, errorText, link, mark } from "./parts.js";
import { schedulesView } from "./schedules.js";
import { signInView } from "./signin.js";
import { patternView } from "./pattern.js";
import { isPattern } from "./search.js";
import { tubeView } from "./tube.js";
import { tubesView } from "./tube_list.js";
import { usersView } from "./users.js";
import { workersView } from "./workers.js";

const VIEWS = {
  "": overviewView,
  tubes: tubesView,
  tube: (name = "", cause) => (isPattern(name) ? patternView(name) : tubeView(name, cause)),
  job: jobView,
  workers: workersView,
  schedules: schedulesView,
  nodes: nodesView,
  users: usersView,
};
// Seconds after which an election is reported as slow.
const LONG_ELECTION_S = 3;
const TABS = [
  ["", "Overview", "o"],
  ["tubes", "Tubes", "t"],
  ["workers", "Workers", "w"],
  ["schedules", "Schedules", "s"],
  ["nodes", "Nodes", "n"],
  ["users", "Users", "u"],
];

// -- views --------------------------------------------------------------------------------------

const parseLocation = () => location.hash.replace(/^#\/?/, "").split("/").map(decode);

function decode(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
}

function show() {
  if (!state.session) return; // `begin` shows the view
  const [name, ...rest] = parseLocation();
  state.view = Object.hasOwn(VIEWS, name) ? VIEWS[name](...rest) : unknownView();
  state.name = name;
  state.hash = location.hash;
  state.dialog = null;
  // The tubes of the last summary belong to the previous view.
  const none = { tubes: undefined, more: false, tube: undefined, attention: null };
  state.summary &&= { ...state.summary, ...none };
  document.title = `${state.view.title} · raftd`;
  if (!mustSignIn()) state.view.reload?.();
  update();
  document.getElementById("main")?.focus({ preventScroll: true });
  scrollTo(0, 0);
}

const unknownView = () => ({
  title: "Not found",
  render: () => [h("h1", {}, "Page not found"), h("p", {}, link("#/", "Overview"))],
});

// -- drawing ------------------------------------------------------------------------------------

function draw() {
  const session = state.session;
  if (!session) return;
  const isSignedOut = mustSignIn();
  live.watch(isSignedOut ? null : { limit: 0, ...state.view.watch?.() });
  const content = isSignedOut ? signInView() : state.view.render();
  render(document.getElementById("page"), [
    link("#main", "Skip to content", { key: "skip", class: "skip", onclick: skipToContent }),
    header(session, isSignedOut),
    banners(),
    h("main", { key: "main", id: "main", tabindex: -1 }, content),
    messages(),
    dialog(),
  ]);
  restoreFocus();
}

function skipToContent(event) {
  event.preventDefault(); // the fragment selects the view
  document.getElementById("main").focus();
}

function messages() {
  return h(
    "div",
    { key: "toasts", class: "toasts", role: "status", "aria-live": "polite" },
    state.toasts.map((toast) => h(
      "p",
      { key: toast.key, class: toast.isProblem ? "toast problem" : "toast" },
      h("span", {}, toast.text),
      button("×", () => closeMessage(toast), { "aria-label": "Close message" }),
    )),
  );
}

function header(session, isSignedOut) {
  const otherTheme = isDark() ? "Light" : "Dark";
  return h(
    "header",
    { key: "top", class: "top" },
    link("#/", "raftd", { class: "name" }),
    !isSignedOut && [h("nav", { "aria-label": "Views" }, TABS.map(tabLink)), jobSearch()],
    h(
      "div",
      { class: "session" },
      h("span", { class: "cluster", title: describeNode(session) }, describeNode(session)),
      session.is_read_only && mark("read only", "warn"),
      session.user && h("span", {}, session.user),
      session.is_browser && actionButton("Sign out", "Sign out", signOut),
      button(otherTheme, changeTheme, {
        "aria-label": `Use ${otherTheme.toLowerCase()} colors`,
      }),
      button("?", help, { "aria-label": "Keyboard shortcuts" }),
    ),
  );
}

function tabLink([name, text]) {
  const current = ["tube", "job"].includes(state.name) ? "tubes" : state.name;
  return link(`#/${name}`, text, { key: name, "aria-current": name === current ? "page" : null });
}

function jobSearch() {
  const submitted = (event) => {
    event.preventDefault();
    const input = event.target.elements.job;
    location.hash = `#/job/${input.value.replace("#", "")}`;
    input.value = "";
  };
  return h(
    "form",
    { class: "job-search", role: "search", onsubmit: submitted },
    h("input", {
      id: "job-search",
      name: "job",
      inputmode: "numeric",
      pattern: "#?[0-9]+",
      title: "Job id",
      placeholder: "Job id",
      "aria-label": "Go to job",
      autocomplete: "off",
      required: true,
    }),
  );
}

function describeNode({ cluster, node }) {
  const parts = [`${cluster}, node ${node}`];
  if (state.summary && !state.lostSince) {
    const { leader } = state.summary;
    parts.push(leader ? `leader: node ${leader}` : "no leader");
  }
  return parts.join(" · ");
}

// -- banners ------------------------------------------------------------------------------------

const banner = (key, kind, ...content) => (
  h("div", { key, class: `banner ${kind}`, role: "alert" }, content)
);
const secondsSince = (time) => Math.floor((Date.now() - time) / 1000);

function banners() {
  return [
    state.lostSince
      ? banner("lost", "problem", describeLostNode())
      : state.leaderlessSince && banner("leader", "warn", describeElection()),
    state.summary?.queue?.is_out_of_space &&
      banner("space", "problem", "New jobs are rejected: too few nodes have free disk space."),
    state.summary?.queue?.is_out_of_memory &&
      banner("memory", "problem", "New jobs are rejected: a node has reached its memory limit."),
  ];
}

function describeLostNode() {
  const { lostSince, nextNode, otherNodes, session } = state;
  const duration = span(secondsSince(lostSince) || 1);
  return [
    `Node ${session.node} has not replied for ${duration}. The data is outdated. `,
    nextNode
      ? [
          `Switching to node ${nextNode.node}. `,
          button("Switch now", switchNode),
          button("Stay", stayOnNode),
        ]
      : `Retrying. ${otherNodes.length ? "Looking for another node." : "No other node is known."}`,
  ];
}

function describeElection() {
  const seconds = secondsSince(state.leaderlessSince);
  if (seconds < LONG_ELECTION_S) {
    return (
      "No leader: an election is in progress. It takes less than a second if a majority of the " +
      "nodes is connected. Commands are queued until then."
    );
  }
  const voters = state.summary.nodes.filter((node) => node.state === "voter");
  const connected = voters.filter((node) => node.is_heard).length;
  return [
    `No leader for ${span(seconds)}. `,
    voters.length > 0 &&
      `This node is connected to ${connected} of ${voters.length} nodes, including itself; ` +
        `${Math.floor(voters.length / 2) + 1} are required. `,
    "No jobs are lost. Commands time out after a few seconds.",
  ];
}

// -- colors, keyboard --------------------------------------------------------------------------

const prefersDark = matchMedia("(prefers-color-scheme: dark)");
prefersDark.addEventListener("change", update);
const root = document.documentElement;

function isDark() {
  const { theme } = root.dataset;
  return theme ? theme === "dark" : prefersDark.matches;
}

function changeTheme() {
  const theme = isDark() ? "light" : "dark";
  root.dataset.theme = theme;
  localStorage.setItem("raftd-theme", theme);
  update();
}

const KEYS = [
  ["/", "Filter"],
  ["g, then o t w s n u", "Overview, Tubes, Workers, Schedules, Nodes, Users"],
  ["j", "Go to a job by its id"],
  ["n, p", "Next page, previous page"],
  ["Esc", "Close the dialog"],
  ["?", "Keyboard shortcuts"],
];

function help() {
  openDialog({
    title: "Keyboard shortcuts",
    text: h("dl", { class: "facts" }, KEYS.map(([key, text]) => (
      h("div", {}, h("dt", {}, h("kbd", {}, key)), h("dd", {}, text))
    ))),
  });
}

let isAfterG = false;

function focusInput(event, selector) {
  event.preventDefault(); // do not enter the key itself
  document.querySelector(selector)?.focus();
}

// The browser can deliver the next key before the event "hashchange", so do not wait for that.
function openTab(name) {
  if (location.hash !== `#/${name}`) history.pushState(null, "", `#/${name}`);
  show();
  drawIfScheduled();
}

const isTyping = (event) => event.target.closest?.("input, textarea, select");

function keyPressed(event) {
  if (event.ctrlKey || event.metaKey || event.altKey || state.dialog || isTyping(event)) return;
  const wasAfterG = isAfterG;
  isAfterG = event.key === "g";
  const tab = wasAfterG && TABS.find(([, , key]) => key === event.key);
  if (tab) openTab(tab[0]);
  else if (event.key === "?") help();
  else if (event.key === "n") document.querySelector(".page-next")?.click();
  else if (event.key === "p") document.querySelector(".page-before")?.click();
  else if (event.key === "j") focusInput(event, "#job-search");
  else if (event.key === "/") focusInput(event, "input[type=search], .filters input");
}

// -- start --------------------------------------------------------------------------------------

const theme = localStorage.getItem("raftd-theme");
if (theme) root.dataset.theme = theme;
addEventListener("hashchange", show);
addEventListener("keydown", keyPressed);
for (const type of ["click", "keydown"]) addEventListener(type, ignoreRepeat, { capture: true });
// Draw the effect of an action immediately. Otherwise, another action before the next frame would
// run an outdated handler, such as "Next" with the cursor of the previous sort order.
for (const type of ["click", "input", "hashchange"]) addEventListener(type, drawIfScheduled);
start(draw, show);

async function begin() {
  try {
    await resumeSession(new URLSearchParams(location.search));
    if (location.search) history.replaceState(null, "", `/${location.hash}`);
    show();
  } catch (problem) {
    const main = document.getElementById("main");
    render(main, [errorText(problem.message), button("Retry", begin)]);
  }
}

begin();
