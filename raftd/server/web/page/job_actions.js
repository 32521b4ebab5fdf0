// Actions on jobs: on one job, on the matches of a search or a kind of error, and on a whole queue.

import { openDialog, submitDialog } from "./actions.js";
import { call, path } from "./api.js";
import { isAllowed, update } from "./app.js";
import { count, plural } from "./format.js";
import { h } from "./h.js";
import { button, excerpt, isReserved } from "./parts.js";
import { continueSearch, describeSearch, newSearch } from "./search.js";
import { isResultTube } from "./tasks.js";

// -- selected jobs ------------------------------------------------------------------------------

// The maximum number of ids in one request.
const MAX_IDS = 200;

const isDeadLetter = (job) => Boolean(job.death) && job.death.tube !== job.tube;
const isReplayable = (job) => job.state === "buried" || (isDeadLetter(job) && !isReserved(job));

// A replay changes only the jobs that are still dead or buried.
const replayRequest = (job, action) => ({ url: path("v1", "tubes", job.tube, "replay"), action });

const ACTIONS = {
  Replay: {
    done: "Replayed",
    accepts: isReplayable,
    request: (job) => replayRequest(job, isDeadLetter(job) ? "move" : "kick"),
    text:
      "A dead letter returns to its source tube, and a buried job becomes ready. The attempts of " +
      "a dead job are reset.",
    skipped:
      "changed meanwhile, handled by a parent or a dead letter task, or the source tube is full " +
      "or has a job with the same unique key",
  },
  Cancel: {
    done: "Cancelled",
    isDangerous: true,
    accepts: (job) => !job.cancelled || job.state === "buried" || Boolean(job.death),
    request: () => ({ url: "/v1/jobs/cancel" }),
    text:
      "A job is removed permanently. If it is reserved, its worker is notified, and the job " +
      "is removed when the attempt ends. A job whose steps have begun first cleans up. The " +
      "children of a parent are cancelled too.",
    skipped: "already gone",
  },
  Delete: {
    done: "Deleted",
    isDangerous: true,
    accepts: (job) => !isReserved(job),
    request: (job) => (
      isReplayable(job) ? replayRequest(job, "delete") : { url: "/v1/jobs/delete" }
    ),
    text: "A deleted job cannot be restored. Reserved jobs are not deleted.",
    skipped: "changed meanwhile",
  },
};
const VERBS = Object.keys(ACTIONS);

// Return a button for each of the actions that applies to some of the jobs.
function actionButtons(verbs, jobs, label, search) {
  const rights = new Map();
  const canManage = ({ tube }) => {
    if (!rights.has(tube)) rights.set(tube, isAllowed("manage", tube));
    return rights.get(tube);
  };
  return verbs.map((verb) => {
    const { accepts, isDangerous } = ACTIONS[verb];
    const accepted = jobs.filter((job) => accepts(job) && canManage(job));
    const ask = () => confirmAction(verb, accepted, search);
    const props = { key: verb, class: isDangerous ? "dangerous" : null };
    return accepted.length > 0 && button(`${label(verb, accepted.length)} …`, ask, props);
  });
}

export const jobButtons = (job, verbs = VERBS) => actionButtons(verbs, [job], (verb) => verb);

export function rowButtons(job) {
  const verbs = isReplayable(job) ? ["Replay", "Delete"] : ["Cancel"];
  return h("span", { class: "buttons" }, jobButtons(job, verbs));
}

export function matchButtons(search) {
  const label = (verb, total) => `${verb} ${plural(total, "job")}`;
  const buttons = actionButtons(VERBS, search.matches, label, search);
  return buttons.some(Boolean) && h("p", { key: "actions", class: "buttons" }, buttons);
}

export function errorKindButtons(tube, kind) {
  return isAllowed("manage", tube) && ["Replay", "Delete"].map((verb) => (
    button(`${verb} them …`, () => findAndConfirm(verb, tube, kind), {
      class: ACTIONS[verb].isDangerous ? "dangerous" : null,
    })
  ));
}

// Search first, so that the confirmation states the number of jobs.
function findAndConfirm(verb, tube, kind) {
  openDialog({
    title: "Find the dead jobs with this error",
    text: h("code", {}, kind.title),
    verb: "Search",
    hasSteps: true,
    act: async (values, dialog) => {
      const search = newSearch(tube, "dead", { kind });
      await continueSearch(search, () => !dialog.isStopped, () => {
        dialog.progress = `${plural(search.matches.length, "job")} found`;
        update();
      });
      if (dialog.isStopped) return null;
      if (!search.matches.length) return "No dead job has this error.";
      const isAccepted = (job) => ACTIONS[verb].accepts(job) && isAllowed("manage", job.tube);
      const jobs = search.matches.filter(isAccepted);
      if (!jobs.length) return "The jobs are reserved, or you cannot manage their tube.";
      confirmAction(verb, jobs, search);
      return null;
    },
  });
  submitDialog();
}

// One kind of error can have several messages, and its title covers only recent failures.
function listErrors({ errors, matches }) {
  const others = matches.length - [...errors.values()].reduce((sum, jobs) => sum + jobs, 0);
  return errors.size > 0 && [
    [...errors].map(([error, jobs]) => (
      excerpt(`${plural(jobs, "job")}: ${error}`, { class: "excerpt code" })
    )),
    others > 0 && h("span", { class: "line" }, `and ${plural(others, "other job")}`),
  ];
}

// `search` has found the jobs, unless the action is for a single job.
function confirmAction(verb, jobs, search) {
  const action = ACTIONS[verb];
  const subject = search ? plural(jobs.length, "job") : `job ${jobs[0].id}`;
  openDialog({
    title: `${verb} ${subject}?`,
    text: [
      search && `Selected: ${describeSearch(search)}. `,
      search?.filter.kind && h("span", { class: "messages" }, listErrors(search)),
      action.text,
    ],
    verb: `${verb} ${subject}`,
    closeText: "Back",
    isDangerous: action.isDangerous,
    hasSteps: true,
    act: async (values, dialog) => {
      const { done, skipped } = await changeJobs(action, jobs, dialog);
      if (!done && skipped) throw new Error(`No job was changed: ${action.skipped}.`);
      return [
        `${action.done} ${done === jobs.length ? subject : `${count(done)} of ${subject}`}.`,
        skipped && `Skipped ${count(skipped)}: ${action.skipped}.`,
      ].filter(Boolean).join(" ");
    },
  });
}

async function changeJobs(action, jobs, dialog) {
  let [done, skipped] = [0, 0];
  try {
    for (const { url, ...body } of toRequests(action, jobs)) {
      if (dialog.isStopped) break;
      const { done: changed } = await call("POST", url, body);
      done += changed;
      skipped += body.ids.length - changed;
      dialog.progress = done > 0 && `${count(done)} of ${count(jobs.length)} done`;
      update();
    }
  } catch (problem) {
    if (done) problem.message = `Stopped after ${plural(done, "job")}. ${problem.message}`;
    throw problem;
  }
  return { done, skipped };
}

// Combine the jobs that need the same request.
function* toRequests(action, jobs) {
  const open = new Map();
  for (const job of jobs) {
    const request = action.request(job);
    const key = `${request.action} ${request.url}`;
    if (!open.has(key)) open.set(key, { ...request, ids: [] });
    if (open.get(key).ids.push(job.id) === MAX_IDS) {
      yield open.get(key);
      open.delete(key);
    }
  }
  yield* open.values();
}

// -- whole queues -------------------------------------------------------------------------------

// Blocked jobs are in the queue of ready jobs.
export const queueLength = (tube, jobState) => (
  tube[jobState] + (jobState === "ready" ? tube.blocked : 0)
);

function describeQueue(tube, jobState) {
  if (jobState === "ready" && tube.blocked) return "ready and blocked";
  return jobState === "buried" && tube.dead_buried ? "buried and dead" : jobState;
}

export function queueButtons(tube, jobState) {
  if (["reserved", "retrying"].includes(jobState) || !queueLength(tube, jobState)) return null;
  if (!isAllowed("manage", tube.name)) return null;
  const isKickable = jobState !== "ready" && !isResultTube(tube.name);
  const words = describeQueue(tube, jobState);
  return h(
    "p",
    { key: "actions", class: "buttons" },
    isKickable && button(`Kick ${words} jobs …`, () => kick(tube, jobState, words)),
    button(`Delete all ${words} jobs …`, () => clear(tube, jobState, words), {
      class: "dangerous",
    }),
  );
}

// The maximum number of jobs in one kick.
const MAX_KICKED = 500;
const NOT_KICKED =
  "A kick skips a parent that waits for its children, and a job that waits for its predecessor.";

function kick(tube, jobState, words) {
  const available = tube[jobState];
  openDialog({
    title: `Kick ${words} jobs of ${tube.name}?`,
    text: `Jobs are kicked in queue order. The tube has ${plural(available, `${words} job`)}.`,
    verb: "Kick jobs",
    fields: [
      {
        name: "count",
        label: "Number of jobs",
        kind: "number",
        min: 1,
        value: String(available),
        required: true,
      },
    ],
    hasSteps: true,
    act: async (values, dialog) => {
      const wanted = Number(values.count);
      let kicked = 0;
      while (kicked < wanted && !dialog.isStopped) {
        const step = { state: jobState, count: Math.min(wanted - kicked, MAX_KICKED) };
        const result = await call("POST", path("v1", "tubes", tube.name, "kick"), step);
        if (!result.kicked) break; // no jobs are left; a step can kick fewer than requested
        kicked += result.kicked;
        values.count = String(wanted - kicked); // for another attempt, if a later step fails
        dialog.progress = `${count(kicked)} of ${count(wanted)} kicked`;
        update();
      }
      const hasSkipped = jobState === "delayed" && kicked < wanted && !dialog.isStopped;
      return `Kicked ${plural(kicked, "job")}.${hasSkipped ? ` ${NOT_KICKED}` : ""}`;
    },
  });
}

function clear(tube, jobState, words) {
  const total = queueLength(tube, jobState);
  openDialog({
    title: `Delete all ${words} jobs?`,
    text: `${plural(total, "job is", "jobs are")} deleted permanently, along with any new ones.`,
    verb: `Delete ${count(total)}`,
    isDangerous: true,
    hasSteps: true,
    act: async (values, dialog) => {
      const body = { state: jobState, after: 0 };
      let done = 0;
      for (let more = true; more && !dialog.isStopped; update()) {
        const step = await call("POST", path("v1", "tubes", tube.name, "clear"), body);
        done += step.done;
        body.after = step.after;
        more = step.more;
        dialog.progress = `${count(done)} of ${count(total)} done`;
      }
      return `Deleted ${plural(done, "job")}.`;
    },
  });
}
