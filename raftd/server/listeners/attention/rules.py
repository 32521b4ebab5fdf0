"""The rules that find symptoms in a tube, a schedule, a node or the whole cluster.

Each rule compares the state or the recent observations with the thresholds below, and returns a
sentence for operators. The rules about jobs that do not finish are in `progress.py`, because the
metrics use them too.
"""

from collections import Counter
from collections.abc import Iterator
from functools import cached_property
from itertools import chain, islice
from math import ceil, inf, sqrt
from typing import NamedTuple

from raftd.common.limits import MAX_UNAPPLIED_ENTRIES
from raftd.protocol.schema.figures import Figures
from raftd.protocol.schema.policy import NO_POLICY
from raftd.protocol.schema.users import Right
from raftd.protocol.wire.peer import ExpiringCertificate, PeerStatusReply, RefusedPuts
from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.capacity.largest_holders import NEAR_LIMIT_SHARE
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.state import SkipCause
from raftd.server.listeners.attention.progress import MIN_WAIT_S, TubeProgress
from raftd.server.listeners.attention.symptoms import (
    Harm,
    Symptom,
    format_count,
    format_seconds,
    format_share,
    shorten,
)
from raftd.server.listeners.auth.read_permissions import Permissions
from raftd.server.listeners.auth.refusals import describe_tubes, find_remedy
from raftd.server.node.monitoring.observations import Observations
from raftd.server.node.monitoring.overload import Overload

#: The baseline of a tube is the hour before its recent figures. Both values are in seconds ago.
BASELINE_S = (3_900, 300)
#: Seconds for which dead jobs count as new, and over which the failures of a quiet tube add up.
NEW_DEATHS_S = 3_600
#: The minimum number of recent failures, and their minimum share if it has risen.
MIN_FAILURES = 5
MIN_RISEN_SHARE = 0.02
#: The share of failed attempts that is reported even if it is usual for the tube.
HIGH_SHARE = 0.2
#: The share and the number of recent failures from which `RaftdFailureShareHigh` fires.
NOTABLE_SHARE = 0.1
MIN_NOTABLE_FAILURES = 10
#: The periods before the recent figures in which most attempts must have failed too, in seconds
#: ago. They add up to the 15 minutes of `RaftdJobsFail`.
FAILING_PERIODS_S = ((600, 300), (900, 600))
#: The share of the ended jobs that must have failed permanently for a tube to be losing its jobs.
LOSING_SHARE = 0.1
#: The factor by which the median running time must rise, its minimum in seconds, and the minimum
#: number of attempts in both periods.
SLOWDOWN = 3
MIN_SLOW_RUN_S = 0.5
MIN_TIMED_ATTEMPTS = 10
#: The minimum growth of a backlog, in jobs and as a share of the new jobs.
MIN_GROWTH = 10
MIN_GROWTH_SHARE = 0.05
#: A shrinking backlog is reported if it lasts longer than this, in seconds.
MIN_DRAIN_S = 300
#: A limit that is reached within the first time is critical. Beyond the second, it is omitted.
URGENT_LIMIT_S = 3_600
MAX_FORECAST_S = 7 * 86_400
#: The share of its limit at which a tube counts as full, because its workers keep making room.
FULL_SHARE = 0.95
#: The maximum number of groups of a tube that are searched for holds (about 0.2 ms). Large and old
#: groups come first.
MAX_GROUPS_SCANNED = 5_000
#: Seconds for which a schedule must have missed its occurrences.
MIN_MISSED_S = 60
#: The minimum number of refused jobs. Fewer are likely to be a mistake that its author has seen.
MIN_REFUSED_JOBS = 5
#: Seconds after the last refusal for which a client counts as still being refused.
ONGOING_S = 300
#: The time of disk writes above which a disk is slow, as for the alert `RaftdSlowDisk`.
SLOW_WRITE_S = 0.1
#: The period in seconds over which the totals of the cluster are compared, the number of ready and
#: blocked jobs above which their growth is reported, and the number of deaths that is tolerated.
TOTALS_PERIOD_S = 900
LARGE_BACKLOG = 100_000
MAX_DEATHS = 20

_RENEW = "see `raftd docs security renew`"
_SKIP_CAUSES: dict[SkipCause, str] = {
    "missed": "The cluster had no leader at that time, or its clock has jumped.",
    "overlap": "Its previous job has not finished.",
    "full": "Its tube is full.",
    "memory": "The cluster is low on memory or disk space.",
    "quota": "The quota of its user is used up.",
    "size": "Its job is too large.",
}


class TubeExamination:
    """The rules for a tube. Figures are computed only when a rule needs them.

    `free_memory_bytes` is the room below the cluster's memory limit, or None if it is not known.
    `running` is the tube's job that was reserved first.
    """

    def __init__(
        self,
        machine: StateMachine,
        observations: Observations,
        tube: Tube,
        now_ms: int,
        free_memory_bytes: int | None = None,
        running: Job | None = None,
    ) -> None:
        self._machine = machine
        self._observations = observations
        self._tube = tube
        self._now_ms = now_ms
        self._free_memory_bytes = free_memory_bytes
        self._policy = tube.policy or NO_POLICY
        self._recent = observations.recent(tube.name)
        self._progress = TubeProgress(machine, observations, tube, now_ms, running)
        self._backlog = self._progress.backlog

    def find_symptoms(self) -> list[Symptom]:
        """Return the symptoms, with causes before their effects."""
        full, held = self._check_limit(), self._check_groups()
        failures = self._check_failures() or self._check_rare_failures()
        wait, stuck = self._progress.check_wait(), self._progress.check_stuck_job()
        if wait is not None and held is not None and wait.job == held.job:
            wait = None
        losses, is_late = self._progress.check_losses(), wait is not None and wait.kind == "late"
        found = (
            full,
            failures or self._check_notable_failures(),
            self._check_lasting_failures(),
            held or self._progress.check_blocked(),
            wait,
            None if is_late else self._progress.check_past_waits(self._recent),
            losses,
            self._check_idle() if (held or losses) and (wait is None or is_late) else None,
            None if wait and stuck and stuck.harm is Harm.NONE else stuck,
            self._check_running_time(),
            None if full else self._check_backlog(),
            self._check_deaths(names_error=failures is None),
        )
        return [symptom for symptom in found if symptom is not None]

    @cached_property
    def _minute(self) -> Figures:
        return self._observations.between(self._tube.name, 60)

    @cached_property
    def _baseline(self) -> Figures:
        return self._observations.between(self._tube.name, *BASELINE_S)

    @cached_property
    def _hour(self) -> Figures:
        return self._observations.between(self._tube.name, NEW_DEATHS_S)

    def _check_limit(self) -> Symptom | None:
        tube, policy = self._tube, self._policy
        if tube.policy is None or tube.jobs == tube.reserved:
            return None
        if 0 < policy.max_jobs * FULL_SHARE <= tube.jobs:
            usage = f"{tube.jobs:,} of {format_count(policy.max_jobs, 'job')} (max_jobs)"
        elif 0 < policy.max_bytes * FULL_SHARE <= tube.bytes:
            usage = f"{tube.bytes:,} of {policy.max_bytes:,} bytes (max_bytes)"
        else:
            return None
        if policy.overflow == "reject":
            effect = "New jobs are rejected at the limit."
            harm = Harm.AT_RISK if self._progress.is_within_declared_wait else Harm.LOSING
        elif self._recent.added:
            fate = "dropped" if policy.overflow == "drop_oldest" else "dead-lettered"
            # The rule for losses reports the jobs that are actually evicted.
            effect, harm = f"The oldest jobs are {fate} to make room.", Harm.AT_RISK
        else:
            return None
        detail = f"{effect} {self._describe_brake()}".strip()
        return Symptom("full", harm, f"The tube is full: {usage}.", detail, tube.jobs)

    def _check_failures(self) -> Symptom | None:
        failed, attempts = self._recent.failed, _count_attempts(self._recent)
        if failed < max(MIN_FAILURES, attempts * MIN_RISEN_SHARE):
            return None
        share, usual = failed / attempts, self._baseline.failed_share
        has_risen = usual is not None and _has_risen(self._recent, self._baseline)
        if not has_risen and share < HIGH_SHARE:
            return None
        change = f", up from {format_share(usual or 0)}" if has_risen else ""
        text = f"{_describe_share(self._recent)}{change}."
        harm, jobs = Harm.AT_RISK, failed
        if lost := self._count_permanent_failures(self._recent):
            is_losing = lost >= max(MIN_FAILURES, LOSING_SHARE * (lost + self._recent.completed))
            harm, jobs = Harm.LOSING if is_losing else Harm.SOME_LOST, lost
        if not self._recent.completed:
            harm = min(harm, Harm.STOPPED)
        return Symptom("failures", harm, text, self._describe_error(), jobs)

    def _check_notable_failures(self) -> Symptom | None:
        """Report a share of failures that is usual for the tube, but high enough for an alert."""
        recent = self._recent
        if recent.failed < MIN_NOTABLE_FAILURES or (recent.failed_share or 0) <= NOTABLE_SHARE:
            return None
        text = f"{_describe_share(recent)}."
        return Symptom("failures", Harm.NONE, text, self._describe_error(), recent.failed)

    def _check_lasting_failures(self) -> Symptom | None:
        """Report that most attempts keep failing, even if they are few or their retries succeed."""
        earlier = (
            self._observations.between(self._tube.name, *period) for period in FAILING_PERIODS_S
        )
        if any(figures.failed <= figures.completed for figures in chain([self._recent], earlier)):
            return None
        text = "Most attempts have been failing for more than ten minutes."
        return Symptom("most-fail", Harm.NONE, text, jobs=self._recent.failed)

    def _check_idle(self) -> Symptom | None:
        """Report a stalled tube whose jobs are held or lost, and so have no symptom of waiting."""
        if not self._progress.is_stalled:
            return None
        return Symptom("idle", Harm.NONE, "The tube makes no progress.")

    def _count_permanent_failures(self, figures: Figures) -> int:
        """Return the number of jobs that have died or were discarded in the period up to now.

        The figures do not show whether a framework has retried a task. The latest outcomes provide
        the proportion.
        """
        since_ms = self._now_ms - figures.seconds * 1000
        ended = self._observations.ended(self._tube.name)
        outcomes = Counter(job.outcome for job in ended if job.at_ms >= since_ms)
        failed = sum(outcomes[outcome] for outcome in ("failed", "retried", "dead", "buried"))
        discarded = outcomes["failed"] / max(1, failed)
        return figures.died + ceil(discarded * figures.failed)

    def _check_rare_failures(self) -> Symptom | None:
        """Report failures that are too far apart for `_check_failures`, until a job finishes."""
        kinds = self._observations.errors.find(self._tube.name, self._now_ms)
        finished_ms = self._observations.find_finished_ms(self._tube.name)
        if not any(kind.last_ms > finished_ms for kind in kinds):
            return None
        failed, attempts = self._hour.failed, _count_attempts(self._hour)
        if failed < max(MIN_FAILURES, attempts / 2):
            return None
        text = f"{failed:,} of {attempts:,} attempts failed in the last hour."
        detail = f"Error: {shorten(kinds[0].title)}"
        lost = self._count_permanent_failures(self._hour)
        harm = Harm.SOME_LOST if lost else Harm.AT_RISK
        return Symptom("failures", harm, text, detail, lost or failed)

    def _describe_error(self, of_dead_jobs: bool = False) -> str:
        kinds = self._observations.errors.find(self._tube.name, self._now_ms)
        kinds = [kind for kind in kinds if not of_dead_jobs or self._is_dead(kind.job)]
        if not kinds or not kinds[0].count_recent(self._now_ms):
            return ""
        tasks = kinds[0].tasks
        task = f" in {shorten(next(iter(tasks)))}" if len(tasks) == 1 else ""
        return f"Most frequent error{task}: {shorten(kinds[0].title)}"

    def _is_dead(self, id: int) -> bool:
        if (job := self._machine.jobs.get(id)) is None:
            return False
        return job.state is JobState.BURIED or bool(self._machine.policy_record(job).dead_reason)

    def _check_groups(self) -> Symptom | None:
        groups = self._tube.groups
        if groups is None or not (groups.rules.holds_on_dead and groups.blocked):
            return None
        scanned = islice(chain(groups.large.values(), groups.by_name.values()), MAX_GROUPS_SCANNED)
        held = {group.name: group for group in scanned if group.held_by and group.blocked}
        if not held:
            return None
        worst = max(held.values(), key=lambda group: group.blocked)
        blocked = sum(group.blocked for group in held.values())
        others = f" and {len(held) - 1:,} more are" if len(held) > 1 else " is"
        jobs = format_count(blocked, "job")
        text = f"The group “{shorten(worst.name)}”{others} held: {jobs} blocked."
        detail = f"Job {worst.held_by} is dead or buried. Replay or delete it to release the group."
        return Symptom("held", Harm.STOPPED, text, detail, blocked, worst.held_by)

    def _check_running_time(self) -> Symptom | None:
        median_s = self._recent.run_p50_s or 0
        if median_s < MIN_SLOW_RUN_S or _count_attempts(self._recent) < MIN_TIMED_ATTEMPTS:
            return None
        usual, is_waiting = self._baseline, self._progress.is_waiting
        if usual.run_p50_s is None or _count_attempts(usual) < MIN_TIMED_ATTEMPTS:
            return None
        # In a tube with fast and slow tasks, the median can jump from one kind to the other.
        is_known_time = median_s <= 1.5 * (usual.run_p95_s or 0)
        if median_s < SLOWDOWN * usual.run_p50_s or (is_known_time and not is_waiting):
            return None
        text = (
            f"Jobs run more slowly: the median is {format_seconds(median_s)}, up from "
            f"{format_seconds(usual.run_p50_s)}."
        )
        detail = "Check the services that the jobs use, and recent deployments."
        return Symptom("slow", Harm.DELAYED, text, detail, self._backlog)

    def _check_backlog(self) -> Symptom | None:
        recent, backlog = self._recent, self._backlog
        is_waiting = self._progress.is_waiting
        if (
            backlog < MIN_GROWTH
            or (self._progress.waited_s or 0) < MIN_WAIT_S
            or not recent.seconds
        ):
            return None
        per_s = (self._minute.added - self._minute.removed) / max(1, self._minute.seconds)
        if per_s < 0:
            if backlog / -per_s < MIN_DRAIN_S or not is_waiting:
                return None
            text = (
                f"The backlog of {backlog:,} jobs will be drained in about "
                f"{format_seconds(backlog / -per_s)}."
            )
            advice = self._progress.advise_max_wait(backlog / -per_s)
            return Symptom("draining", Harm.NONE, text, jobs=backlog, advice=advice)
        growth = recent.added - recent.removed
        if growth < max(MIN_GROWTH, recent.added * MIN_GROWTH_SHARE):
            return None
        per_s = max(per_s, growth / recent.seconds)
        text = f"The backlog of {backlog:,} jobs grows by {per_s * 60:,.0f} a minute."
        room, limit = self._find_room()
        left_s = max(0, room) / per_s
        if left_s <= MAX_FORECAST_S:
            text += f" It will reach {limit} in about {format_seconds(left_s)}."
        if left_s <= URGENT_LIMIT_S:
            harm, advice = Harm.IMMINENT if is_waiting else Harm.AT_RISK, ""
        elif is_waiting:
            harm, advice = self._progress.judge_wait(), self._progress.advise_max_wait()
        else:
            return None
        return Symptom("growing", harm, text, self._describe_brake(), backlog, None, advice)

    def _find_room(self) -> tuple[float, str]:
        """Return the number of further jobs that fit below the nearest limit, and its name."""
        tube, policy = self._tube, self._policy
        body_bytes = max(1, tube.bytes // tube.jobs)
        rooms = [(inf, "")]
        if policy.max_jobs:
            rooms.append((policy.max_jobs - tube.jobs, "max_jobs"))
        if policy.max_bytes:
            rooms.append(((policy.max_bytes - tube.bytes) / body_bytes, "max_bytes"))
        if self._free_memory_bytes is not None:
            job_bytes = sizes.JOB + sizes.of_body(body_bytes)
            rooms.append((self._free_memory_bytes / job_bytes, "the memory limit"))
        return min(rooms)

    def _describe_brake(self) -> str:
        tube = self._tube
        is_served = tube.waiting or tube.reserved or tube.pause_until_ms > self._now_ms
        return self._progress.find_reason()[0] if is_served else ""

    def _check_deaths(self, names_error: bool) -> Symptom | None:
        tube = self._tube
        letters = self._machine.tubes.get(self._policy.dead_letter)
        if not (tube.buried or (letters is not None and letters.dead)):
            return None
        died = self._hour.died
        if not died:
            return None
        text = f"{format_count(died, 'job')} died in the last hour."
        detail = self._describe_error(of_dead_jobs=True) if names_error else ""
        return Symptom("dead", Harm.SOME_LOST, text, detail, died)


def _count_attempts(figures: Figures) -> int:
    return figures.completed + figures.failed


def _describe_share(figures: Figures) -> str:
    failed, attempts = figures.failed, _count_attempts(figures)
    return f"{format_share(failed / attempts)} of the attempts fail ({failed:,} of {attempts:,})"


def _has_risen(recent: Figures, baseline: Figures) -> bool:
    """Return whether the share of failures has doubled, and by more than four standard errors."""
    attempts, earlier_attempts = _count_attempts(recent), _count_attempts(baseline)
    share, usual = recent.failed / attempts, baseline.failed / earlier_attempts
    pooled = (recent.failed + baseline.failed) / (attempts + earlier_attempts)
    error = sqrt(pooled * (1 - pooled) * (1 / attempts + 1 / earlier_attempts))
    is_above_chance = recent.failed >= 2 * usual * attempts + MIN_FAILURES
    return is_above_chance and share - usual > 4 * error


# -- the cluster, schedules and nodes -----------------------------------------------------------


class Totals(NamedTuple):
    """The number of ready and blocked jobs in all tubes, and of all jobs that have ever died."""

    waiting: int
    died: int


def check_totals(before: Totals, now: Totals) -> Iterator[Symptom]:
    """Examine the change within `TOTALS_PERIOD_S`, which may be too small in each single tube."""
    period = f"in the last {format_seconds(TOTALS_PERIOD_S)}"
    if now.waiting > max(LARGE_BACKLOG, before.waiting):
        growth = now.waiting - before.waiting
        text = f"The backlog of all tubes has grown by {growth:,} to {now.waiting:,} jobs {period}."
        yield Symptom("backlog", Harm.NONE, text, jobs=now.waiting)
    if (died := now.died - before.died) > MAX_DEATHS:
        yield Symptom("deaths", Harm.NONE, f"{died:,} jobs died {period}.", jobs=died)


def check_schedule(
    skipped: int, skipping_s: float, late_s: float, cause: SkipCause | None = None
) -> Symptom | None:
    """Examine a schedule whose next occurrence is `late_s` overdue.

    It has skipped its last `skipped` occurrences, the first of them `skipping_s` ago. The `cause`
    of the last is unknown if this node has caught up with a snapshot.
    """
    if late_s >= MIN_MISSED_S:
        text = f"The schedule is {format_seconds(late_s)} overdue."
        return Symptom("schedule", Harm.DELAYED, text)
    if not skipped or skipping_s < MIN_MISSED_S:
        return None
    text = f"The schedule has missed {format_count(skipped, 'occurrence')} in a row."
    detail = _SKIP_CAUSES[cause] if cause else ""
    return Symptom("schedule", Harm.SOME_LOST, text, detail, skipped)


def check_overload(overload: Overload, node: int) -> list[Symptom]:
    """Return the restrictions that a member causes."""
    subject = "New jobs, even of running tasks," if overload.is_allowance_used_up else "New jobs"
    return [
        Symptom("node-limit", Harm.LOSING, f"{subject} are rejected: {shortage.problem}.")
        for shortage in overload.shortages
        if node in shortage.nodes
    ]


def check_node(
    status: PeerStatusReply | None, kept_bytes: int, min_free_disk_bytes: int
) -> list[Symptom]:
    """Examine a member. `status` is None if it does not reply. `kept_bytes` does not count."""
    if status is None:
        return [Symptom("node-down", Harm.IMMINENT, "The node is down or unreachable.")]
    found = []
    if status.is_lagging:
        text = "The node cannot keep up with the cluster."
        detail = "It sends its clients to other nodes. Check its disk, network and processor."
        found.append(Symptom("node-lagging", Harm.IMMINENT, text, detail))
    elif (unapplied := status.commit_index - status.applied_index) > MAX_UNAPPLIED_ENTRIES:
        text = f"The node is replaying its log: {unapplied:,} entries remain."
        detail = "Until then, its numbers of jobs are outdated, and it examines no tubes."
        found.append(Symptom("node-lagging", Harm.DELAYED, text, detail))
    elif status.slow_write_s > SLOW_WRITE_S:
        text = f"The disk is slow: writes take up to {format_seconds(status.slow_write_s)}."
        detail = "If another node fails, every put waits for this disk."
        found.append(Symptom("node-lagging", Harm.AT_RISK, text, detail))
    if status.is_low_on_disk or status.free_bytes < 2 * min_free_disk_bytes:
        text = f"Disk space is low: {status.free_bytes >> 20:,} MiB are free."
        harm = Harm.IMMINENT if status.is_low_on_disk else Harm.AT_RISK
        found.append(Symptom("node-limit", harm, text))
    share = ((status.memory_bytes or 0) - kept_bytes) / (status.max_memory_bytes or inf)
    if share >= NEAR_LIMIT_SHARE:
        text = f"The queue uses {format_share(share)} of the memory limit."
        harm = Harm.IMMINENT if share >= FULL_SHARE else Harm.AT_RISK
        found.append(Symptom("node-limit", harm, text, "New jobs are rejected at the limit."))
    return found


def check_clients(status: PeerStatusReply, permissions: Permissions) -> Iterator[Symptom]:
    """Examine the clients and the certificates of a member, for a viewer with these permissions.

    Only the node that serves a client sees its refused puts and its certificate, so they are part
    of its status. As in the list of workers, only operators see the names of users.
    """
    for refused in status.refused_puts:
        if refused.jobs >= MIN_REFUSED_JOBS:
            yield _describe_refusals(refused, permissions)
    for certificate in status.expiring_certificates:
        yield _describe_certificate(certificate, permissions.is_operator)


def _describe_refusals(refused: RefusedPuts, permissions: Permissions) -> Symptom:
    who, advice = "a user", "An operator's list names the user."
    user = permissions.node.machine.access.users.get(refused.user)
    if permissions.is_operator and user is not None:
        who, remedy = f"user {user.name}", find_remedy(user, Right.PUT, refused.tubes)
        advice = f"To allow such puts, run `{remedy}`." if remedy else ""
    text = (
        f"{format_count(refused.jobs, 'put')} of {who} were refused in the last "
        f"{format_seconds(max(1, refused.first_age_s))}."
    )
    detail = f"The user lacks the right put on {describe_tubes(refused.tubes)}."
    harm = Harm.LOSING if refused.last_age_s < ONGOING_S else Harm.SOME_LOST
    return Symptom("refused", harm, text, detail, refused.jobs, None, advice)


def _describe_certificate(certificate: ExpiringCertificate, shows_name: bool) -> Symptom:
    span = format_seconds(max(1, abs(certificate.left_s)))
    when = f"expires in {span}" if certificate.left_s > 0 else f"expired {span} ago"
    if certificate.name is None:
        text = f"A certificate or revocation list of the node {when}."
        return Symptom("certificate", Harm.AT_RISK, text, advice=f"Renew it: {_RENEW}.")
    name = f" “{shorten(certificate.name)}”" if shows_name and certificate.name else ""
    text = f"The certificate{name} of a connected client {when}."
    detail = "With an expired certificate, the client cannot reconnect."
    advice = f"Renew it ({_RENEW}), and restart the client."
    return Symptom("certificate", Harm.AT_RISK, text, detail, advice=advice)
