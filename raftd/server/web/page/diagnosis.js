// The state of a tube's jobs, in words. Only the node judges it (`raftd/server/listeners/attention`).

import { pauseLength, plural } from "./format.js";
import { countBuried } from "./parts.js";

// `deadLetters`: the number of jobs that have moved to the dead letter tube, if it is known.
// `groups`: the largest groups. Findings that the tube's symptoms state are omitted.
export function diagnosis({ tube, symptoms, reason }, policy, deadLetters, groups) {
  const { ready, blocked, reserved, delayed, buried, dead } = tube;
  const jobsAre = (number) => plural(number, "job is", "jobs are");
  const isStated = ({ kind, detail }) => kind === "no-workers" || detail.includes(reason);
  const findings = [];
  if (ready + blocked + delayed + reserved + buried === 0) findings.push("The tube is empty.");
  if (tube.pause_left_s > 0) findings.push(`The tube is paused ${pauseLength(tube)}.`);
  else if (reason && !symptoms.some(isStated)) {
    findings.push(`${jobsAre(ready)} waiting. ${reason}`);
  }
  if (!ready && delayed) findings.push(`No job is ready: ${jobsAre(delayed)} delayed.`);
  if (blocked) findings.push(describeBlocked(blocked, policy));
  const held = groups.filter((group) => group.blocked_by === "held").length;
  if (held && !symptoms.some(({ kind }) => kind === "held")) {
    const bound = tube.groups > groups.length ? "At least " : "";
    findings.push(
      `${bound}${plural(held, "group is", "groups are")} ` +
        "held until a dead or buried job is replayed or deleted: see Groups.",
    );
  }
  if (!ready && !blocked && reserved) {
    findings.push(`All remaining jobs are reserved: ${plural(reserved, "job")}.`);
  }
  if (dead) findings.push(`${jobsAre(dead)} dead: see “dead” under Jobs.`);
  if (countBuried(tube)) findings.push(`${jobsAre(countBuried(tube))} buried until kicked.`);
  if (policy?.dead_letter) {
    const letters = deadLetters ? `, which has ${plural(deadLetters, "job")} from this tube` : "";
    findings.push(`Dead jobs go to ${policy.dead_letter}${letters}: see “dead” under Jobs.`);
  }
  return findings.length || symptoms.length ? findings : ["Nothing needs attention."];
}

function describeBlocked(blocked, policy) {
  const rule = policy?.ordered || !policy?.group_concurrency
    ? "the jobs of a group run one at a time, in order"
    : `a group runs at most ${plural(policy.group_concurrency, "job")} at a time`;
  return `${plural(blocked, "job is", "jobs are")} blocked, however many workers run: ${rule}.`;
}
