// The state of the page, which all views share.

import { Live, Problem, call, get, hasSecret, isAlive, useSecret, withParameters } from "./api.js";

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
  signedOut: "", // the reason why the user must sign in
  wantsReadOnly: false, // whether the next session is read-only
  view: null,
  hash: "", // the address of the view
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

// Keep a choice of the user with the current entry of the browser's history, for going back.
export function remember(key, value) {
  const isShown = state.hash === location.hash;
  if (isShown) history.replaceState({ ...history.state, [key]: value }, "");
}

export const recall = (key) => history.state?.[key];

// -- the session --------------------------------------------------------------------------------

// Load the session. `query` is from `nodeAddress` if the user comes from another node.
export async function resumeSession(query) {
  const session = await get("/v1/session");
  const previousNode = Number(query.get("instead-of"));
  state.wantsReadOnly = query.has("read-only");
  const mustRestrict = state.wantsReadOnly && session.is_browser && hasSecret();
  state.session = mustRestrict ? await call("POST", "/v1/session/read-only") : session;
  if (!previousNode) return;
  const text = `Node ${previousNode} did not reply. This is node ${session.node}.`;
  if (mustSignIn()) state.signedOut = `${text} Each node needs its own sign-in.`;
  else showMessage(text);
}

const SESSION_FRESH_MS = 3000;
let sessionLoadedAt = Date.now();

// Load the permissions again, which an operator can change at any time.
async function refreshSession() {
  sessionLoadedAt = Date.now();
  const before = state.session;
  const session = await get("/v1/session").catch(() => null); // the summaries report failures
  if (!session || state.session !== before) return;
  if (before.user && !session.user) sessionEnded();
  else state.session = session;
  update();
}

export async function signIn(authorization) {
  const body = { is_read_only: state.wantsReadOnly };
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
  const { session } = state;
  Object.assign(state, {
    session: { ...session, has_users: true, user: null, is_browser: false, is_read_only: false },
    wantsReadOnly: state.wantsReadOnly || (session.is_browser && session.is_read_only),
    signedOut: reason,
    toasts: [],
    ...{ summary: null, receivedAt: 0, lostSince: null, leaderlessSince: null, nextNode: null },
  });
  show();
  await refreshSession(); // a client certificate can still identify a user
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

// Return whether the user has this right to any tube, and may use it in this session.
export function isAllowedSomewhere(right) {
  const { grants, has_users: hasUsers, is_read_only: isReadOnly } = state.session;
  const isGranted = grants.some((grant) => grant.right === right && !grant.is_denied);
  return !isReadOnly && (!hasUsers || isGranted);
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
    if (Date.now() - sessionLoadedAt > SESSION_FRESH_MS) refreshSession();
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
  if (mustSignIn()) return;
  state.lostSince ??= Date.now();
  findOtherNode();
  update();
}

function sessionEnded() {
  if (mustSignIn()) return;
  endSession(
    state.lostSince
      ? `You were signed out while node ${state.session.node} was unreachable. A node ends its ` +
        "sessions when it restarts."
      : "Your session has ended: you signed out elsewhere, your credentials were revoked or have " +
        "expired, or the session is older than twelve hours.",
  );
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
    if ((await isAlive(nextNode.origin)) && state.lostSince) {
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

// Return the address of a view on another node. A read-only session stays read-only there.
export function nodeAddress(origin, view, parameters = {}) {
  const isReadOnly = state.session.is_read_only || null;
  return withParameters(`${origin}/`, { ...parameters, "read-only": isReadOnly }) + view;
}

export function switchNode() {
  const parameters = { "instead-of": state.session.node };
  location.assign(nodeAddress(state.nextNode.origin, location.hash, parameters));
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
