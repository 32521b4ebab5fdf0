// The state of the page, which all views share.

import { Live, Problem, call, get, hasSecret, isAlive, useSecret } from "./api.js";

export const state = {
  session: null,
  // The last summary. `tube` and `tubes` are undefined until those of the current view arrive.
  summary: null,
  // New and removed jobs of the visible tubes in each of the last samples, by name.
  points: new Map(),
  receivedAt: 0, // the time of the last summary
  lostSince: null, // the time of the first request without a reply
  leaderlessSince: null, // the time of the first summary without a leader
  toasts: [],
  dialog: null, // see actions.js
  signedOut: "", // the reason why the session ended
  view: null,
  otherNodes: [], // [node, address] of other dashboards
  nextNode: null, // the node to switch to
};

let draw = () => {};
let show = () => {};
let isDrawScheduled = false;

// `drawPage` draws the page, `showView` creates its view again.
export function start(drawPage, showView) {
  draw = drawPage;
  show = showView;
  setInterval(checkConnection, 1000);
}

// The node sends a summary at least every two seconds unless it hangs.
const MAX_SILENCE_MS = 4000;

function checkConnection() {
  if (live.url && state.receivedAt && Date.now() - state.receivedAt > MAX_SILENCE_MS) {
    state.receivedAt = Date.now(); // the time of this attempt
    live.open();
    connectionLost();
  }
  update(); // update the displayed ages
}

// Schedule one redraw of the page.
export function update() {
  if (isDrawScheduled) return;
  isDrawScheduled = true;
  requestAnimationFrame(drawIfScheduled);
}

export function drawIfScheduled() {
  if (!isDrawScheduled) return;
  isDrawScheduled = false;
  draw();
}

// -- the session --------------------------------------------------------------------------------

export async function loadSession() {
  state.session = await get("/v1/session");
  update();
}

export async function signIn(authorization, isReadOnly) {
  const body = { is_read_only: isReadOnly };
  state.session = await call("POST", "/v1/session", body, { Authorization: authorization });
  useSecret(state.session.secret);
  state.signedOut = "";
  show(); // discard the previous user's data
}

export async function signOut() {
  await call("DELETE", "/v1/session");
  await endSession("");
}

async function endSession(reason) {
  live.watch(null);
  Object.assign(state, { summary: null, signedOut: reason, toasts: [] });
  await loadSession();
  show();
}

export function mustSignIn() {
  const session = state.session;
  if (!session?.has_users) return false;
  // Changes require the CSRF token as well as the cookie.
  return session.user === null || (session.is_browser && !hasSecret());
}

// Return whether the user has this right to the tube. The node checks every request; the page only
// hides actions that the node would reject.
export function isAllowed(right, tube) {
  const session = state.session;
  if (!session || session.is_read_only) return right === "read" && Boolean(session);
  if (!session.has_users) return true;
  const grants = session.grants.filter(
    (grant) => grant.right === right && matchesPattern(grant.tubes, tube),
  );
  return grants.length > 0 && !grants.some((grant) => grant.is_denied);
}

export const canOperate = () => state.session?.operates && !state.session.is_read_only;

function matchesPattern(pattern, tube) {
  const star = pattern.indexOf("*");
  if (star < 0) return pattern === tube;
  const [head, tail] = [pattern.slice(0, star), pattern.slice(star + 1)];
  return tube.length >= head.length + tail.length && tube.startsWith(head) && tube.endsWith(tail);
}

// -- summaries ----------------------------------------------------------------------------------

const SWITCH_DELAY_MS = 3000;

export const live = new Live({
  summaryReceived(summary) {
    const rows = summary.tube ? [...summary.tubes, summary.tube] : summary.tubes;
    // Keep only the visible tubes, so that the memory of an open page does not grow. The points are
    // null if they have not changed.
    state.points = new Map(rows.map(({ tube: { name }, points }) => (
      [name, points ?? state.points.get(name) ?? []]
    )));
    Object.assign(state, {
      summary,
      receivedAt: Date.now(),
      lostSince: null,
      leaderlessSince: summary.leader ? null : (state.leaderlessSince ?? Date.now()),
      otherNodes: Object.entries(summary.pages),
      nextNode: null,
    });
    // The permissions may have changed.
    if (state.session.sees_all !== (summary.queue !== null)) loadSession().catch(showMessage);
    state.view?.summaryReceived?.(summary);
    update();
  },
  connectionLost,
  requestRefused(problem) {
    if (problem) showMessage(problem);
  },
  sessionEnded,
});

function connectionLost() {
  state.lostSince ??= Date.now();
  findOtherNode();
  update();
}

function sessionEnded() {
  const reason =
    "You were signed out: your credentials were revoked or have expired, " +
    "or the session is older than twelve hours.";
  endSession(reason).catch(showMessage);
}

let isSearching = false;

// If this node does not reply, switch to the page of another node.
async function findOtherNode() {
  if (isSearching || !state.otherNodes.length) return;
  isSearching = true;
  await new Promise((resolve) => setTimeout(resolve, SWITCH_DELAY_MS));
  for (const [node, address] of state.otherNodes) {
    if (state.lostSince === null) break;
    const nextNode = { node, origin: `${location.protocol}//${address}` };
    if (await isAlive(nextNode.origin)) {
      state.nextNode = nextNode;
      update();
      setTimeout(() => {
        // The user may have chosen to stay, or may be using a dialog.
        if (state.nextNode === nextNode && !state.dialog) switchNode();
      }, SWITCH_DELAY_MS);
      break;
    }
  }
  isSearching = false;
}

export function switchNode() {
  location.assign(`${state.nextNode.origin}/?instead-of=${state.session.node}${location.hash}`);
}

export function stayOnNode() {
  state.nextNode = null;
  state.otherNodes = [];
  update();
}

// -- messages -----------------------------------------------------------------------------------

const MESSAGE_MS = 6000;
let toastNumber = 0;

// Show a message at the edge of the page. Errors stay until the user closes them.
export function showMessage(content) {
  const isProblem = content instanceof Error;
  const text = isProblem ? content.message : content;
  if (isProblem) {
    if (!(content instanceof Problem)) console.error(content);
    if (content.status === 401) {
      sessionEnded();
      return;
    }
    if (state.toasts.some((toast) => toast.isProblem && toast.text.includes(text))) return;
  }
  const toast = { key: (toastNumber += 1), isProblem, text };
  state.toasts = [...state.toasts.slice(-3), toast];
  if (!isProblem) setTimeout(() => closeMessage(toast), MESSAGE_MS);
  update();
}

export function closeMessage(toast) {
  state.toasts = state.toasts.filter((other) => other !== toast);
  update();
}
