// Diagnosis of a tube's backlog.

import { state } from "./app.js";
import { count, pauseLength, plural, rate } from "./format.js";

// Minimum age in seconds at which a ready job counts as waiting.
const WAITING_AFTER_S = 2;

// `deadLetters`: the number of jobs that have moved to the dead letter tube, if it is known.
// `groups`: the largest groups. Findings that the tube's symptoms state are omitted.
export function diagnosis({ tube, workers, symptoms }, policy, deadLetters, groups) {
  const { name, ready, blocked, reserved, delayed, buried, dead } = tube;
  const minute = lastMinute(name);
  const hasWorkers = workers > 0 || tube.watching > 0;
  const isWaiting = ready > 0 && tube.oldest_s > WAITING_AFTER_S;
  const isPaused = tube.pause_left_s > 0;
  const jobsAre = (number) => plural(number, "job is", "jobs are");
  const isStated = (...kinds) => symptoms.some(({ kind }) => kinds.includes(kind));
  const findings = [];
  if (ready + blocked + delayed + reserved + buried === 0) findings.push("The tube is empty.");
  if (isPaused) findings.push(`The tube is paused ${pauseLength(tube)}.`);
  if (isStated("no-workers", "growing")) {
    // The symptom names the reason for the wait.
  } else if (ready && !hasWorkers) {
    findings.push(
      dead && ready <= dead
        ? "No workers are watching the tube. Check its dead letters."
        : `No workers are watching the tube: ${jobsAre(ready)} waiting.`,
    );
  } else if (isWaiting && policy?.concurrency && reserved >= policy.concurrency) {
    const limit = plural(policy.concurrency, "job");
    findings.push(`The policy's concurrency limit has been reached: ${limit} reserved.`);
  } else if (isWaiting && tube.waiting && policy?.rate) {
    findings.push(`The policy limits the tube to ${rate(policy.rate)} jobs per second.`);
  } else if (isWaiting && !tube.waiting && !isPaused) {
    const progress = minute && `, ${count(minute.removed)} left the tube in the last minute`;
    findings.push(`All workers are busy: ${jobsAre(ready)} waiting${progress ?? ""}.`);
  }
  if (!ready && delayed) findings.push(`No job is ready: ${jobsAre(delayed)} delayed.`);
  if (blocked) findings.push(describeBlocked(blocked, policy));
  const held = groups.filter((group) => group.blocked_by === "held").length;
  if (held && !isStated("held")) {
    const bound = tube.groups > groups.length ? "At least " : "";
    findings.push(
      `${bound}${plural(held, "group is", "groups are")} ` +
        "held until a dead or buried job is replayed or deleted: see Groups.",
    );
  }
  if (!ready && !blocked && reserved) {
    findings.push(`All remaining jobs are reserved: ${plural(reserved, "job")}.`);
  }
  if (hasWorkers && isWaiting && minute?.added > minute?.removed && !isStated("growing")) {
    findings.push(
      `The tube is growing: ${plural(minute.added, "job")} entered it in the last minute, ` +
        `${count(minute.removed)} left it.`,
    );
  }
  if (dead) findings.push(`${jobsAre(dead)} dead: see “dead” under Jobs.`);
  if (buried) findings.push(`${jobsAre(buried)} buried until kicked.`);
  if (policy?.dead_letter) {
    const letters = deadLetters ? `, which has ${plural(deadLetters, "job")} from this tube` : "";
    findings.push(`Dead jobs go to ${policy.dead_letter}${letters}: see “dead” under Jobs.`);
  }
  return findings.length || symptoms.length ? findings : ["Workers are processing the jobs."];
}

function describeBlocked(blocked, policy) {
  const rule = policy?.ordered || !policy?.group_concurrency
    ? "the jobs of a group run one at a time, in order"
    : `a group runs at most ${plural(policy.group_concurrency, "job")} at a time`;
  return `${plural(blocked, "job is", "jobs are")} blocked, however many workers run: ${rule}.`;
}

// Return the number of jobs added to and removed from the tube in the last minute, or null if this
// node has not recorded it for that long.
function lastMinute(name) {
  const length = 60 / state.summary.sample_s;
  const points = (state.points.get(name) ?? []).slice(-length);
  if (points.length < length) return null;
  const sum = (index) => points.reduce((total, point) => total + point[index], 0);
  return { added: sum(0), removed: sum(1) };
}
