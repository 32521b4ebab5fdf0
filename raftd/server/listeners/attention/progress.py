"""The rules about jobs that do not finish.

A tube is *stalled* if a job has waited for longer than the tube allows, and nothing has finished
for too long. If other jobs finish, the job is only *late*. These rules compare points in time
instead of rates, so a symptom lasts as long as its cause. The times come from the replicated jobs,
and from the observations, which survive a restart.
"""

from collections.abc import Iterator
from functools import cached_property
from itertools import islice
from math import ceil

from raftd.common.reporting import format_command
from raftd.protocol.schema.figures import Figures
from raftd.protocol.schema.policy import NO_POLICY
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import NO_ACTIVITY, WAITING_MS, Job
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.workflows.groups import is_blocked
from raftd.server.listeners.attention.symptoms import (
    Harm,
    Symptom,
    format_count,
    format_seconds,
    shorten,
)
from raftd.server.node.monitoring.observations import Observations

#: Seconds for which jobs may wait in a tube without `max_wait_s`.
DEFAULT_MAX_WAIT_S = 300
#: Seconds after which a job counts as waiting in such a tube, if there is another sign of trouble.
MIN_WAIT_S = 30
#: Seconds without a reservation after which workers that poll count as gone.
MIN_IDLE_S = 60
#: A pause counts as planned if it ends within this many seconds.
MAX_PLANNED_PAUSE_S = 3_600
#: The period in seconds that determines the usual running time, and the multiples of that time
#: after which a tube with running jobs is stalled, and after which a single job is stuck.
USUAL_RUN_PERIOD_S = 86_400
STALLED_RUNS = 2
STUCK_RUNS = 10
#: The period in seconds that determines the usual wait, and the multiple of that wait after which
#: jobs count as stopped. The workers of a digest, for example, come only once a day.
USUAL_WAIT_PERIOD_S = 7 * 86_400
STOPPED_WAITS = 2
#: A tube runs at its rate limit if its attempts have used this share of it in the last minute.
MIN_RATE_SHARE = 0.8
#: The bursts per second that any cluster can start. Each of them waits for a commit.
_BURSTS_PER_S = 10
#: The limit in jobs per minute below which a minute is too short to measure that share.
MIN_MEASURED_RATE = 10
#: The values that are suggested for `max_wait_s`. Further values are multiples of the last.
_SUGGESTED_WAITS_S = (600, 3_600, 21_600, 86_400)
#: The number of attempts after which a job counts as stuck.
MIN_STUCK_ATTEMPTS = 3
#: Seconds after which blocked jobs are reported if no job can run. `RaftdTubeBlocked` adds five
#: minutes.
MIN_BLOCKED_S = 1_500
#: The maximum number of ready jobs, of delayed jobs and of parents that are examined in a tube.
MAX_EXAMINED_JOBS = 32

_RATE_LIMITED = "The policy limits the rate."


class TubeProgress:
    """The progress of a tube's jobs. `running` is the job that was reserved first, if known."""

    def __init__(
        self,
        machine: StateMachine,
        observations: Observations,
        tube: Tube,
        now_ms: int,
        running: Job | None = None,
    ) -> None:
        self._machine = machine
        self._observations = observations
        self._tube = tube
        self._now_ms = now_ms
        self._running = running
        self._policy = tube.policy or NO_POLICY
        self._declared_s = self._policy.max_wait_ms / 1000
        self._max_wait_s = self._declared_s or DEFAULT_MAX_WAIT_S
        self._finished_ms = observations.find_finished_ms(tube.name)
        #: Number of jobs that a worker could get. Dead letters are not meant to be reserved.
        self.backlog = max(0, tube.unblocked - max(0, tube.dead - len(tube.buried)))
        self._ready = list(self._sample_ready()) if self.backlog or tube.blocked else []
        self._oldest = min(self._ready, key=observations.find_ready_ms, default=None)
        #: Seconds for which the oldest ready or blocked job has waited, or None without such a job.
        self.waited_s: float | None = None
        if self._oldest is not None:
            self.waited_s = self._since_s(observations.find_ready_ms(self._oldest))

    def _sample_ready(self) -> Iterator[Job]:
        """Yield the ready jobs of each priority, up to the first that has always been ready."""
        ready = self._tube.ready
        key = ready.min()
        for left in reversed(range(MAX_EXAMINED_JOBS)):
            if not left and key is not None:  # the least urgent jobs are the first to starve
                key = next(ready.from_item(((ready.max() or key)[0], 0)))
            if key is None:
                return
            job = self._machine.jobs[key[1]]
            if not self._machine.policy_record(job).dead_reason:
                yield job
            after = (job.pri + 1, 0) if job.activity is NO_ACTIVITY else (job.pri, job.id + 1)
            key = next(ready.from_item(after), None)

    def _since_s(self, time_ms: int) -> float:
        return max(0, self._now_ms - time_ms) / 1000

    @cached_property
    def _usual_run_s(self) -> float | None:
        return self._observations.between(self._tube.name, USUAL_RUN_PERIOD_S).run_p95_s

    @cached_property
    def _usual_wait_s(self) -> float:
        return self._observations.between(self._tube.name, USUAL_WAIT_PERIOD_S).wait_p95_s or 0

    @property
    def _pause_left_s(self) -> float:
        return max(0, self._tube.pause_until_ms - self._now_ms) / 1000

    @property
    def is_waiting(self) -> bool:
        """Whether jobs have waited for long enough to confirm another sign of trouble."""
        return self.backlog > 0 and (self.waited_s or 0) >= (self._declared_s or MIN_WAIT_S)

    @property
    def is_within_declared_wait(self) -> bool:
        """Whether the tube has `max_wait_s`, and no job has exceeded it."""
        return (self.waited_s or 0) < self._declared_s

    @property
    def is_stalled(self) -> bool:
        """Whether jobs wait or are lost, and nothing has finished for too long."""
        found = self.check_wait()
        is_idle = found is not None and found.kind != "late" and found.harm is not Harm.NONE
        return is_idle or self._loses_all_jobs()

    def judge_wait(self, is_idle: bool = False) -> Harm:
        """Return the harm of the current wait. `is_idle`: no job finishes, and none is expected to.

        A declared `max_wait_s` takes precedence over the rate limit and the usual wait.
        """
        if not self._declared_s and self.find_reason()[0] == _RATE_LIMITED:
            return Harm.NONE
        if not is_idle:
            return Harm.DELAYED
        allowed_s = self._declared_s or max(DEFAULT_MAX_WAIT_S, STOPPED_WAITS * self._usual_wait_s)
        return Harm.STOPPED if (self.waited_s or 0) >= allowed_s else Harm.DELAYED

    def advise_max_wait(self, age_s: float = 0) -> str:
        """Return the advice that clears the symptoms of waiting, and of a job of this age."""
        rate = self._policy.rate_per_s
        drain_s = self.backlog / rate if rate else 0
        needed_s = 2 * max(age_s, self.waited_s or 0, drain_s, self._run_s, self._usual_wait_s)
        *_, step_s = _SUGGESTED_WAITS_S
        enough = (wait_s for wait_s in _SUGGESTED_WAITS_S if wait_s >= needed_s)
        command = self._format_command(next(enough, ceil(needed_s / step_s) * step_s))
        return f"If jobs may take this long, run `{command}`."

    def _format_command(self, max_wait_s: int) -> str:
        setting = f"max_wait_s={max_wait_s}"
        return format_command("tube", "set", self._tube.name, setting)

    # -- waiting jobs ---------------------------------------------------------------------------

    def check_wait(self) -> Symptom | None:
        """Report jobs that have waited for too long, with the reason."""
        if self.waited_s is None:
            return None
        if self.is_waiting and self._lacks_workers():
            return self._describe_missing_workers(self.waited_s)
        if self.waited_s < self._max_wait_s:
            return None
        jobs, (reason, cause) = self.backlog + self._tube.blocked, self.find_reason()
        waiting = f"{jobs:,} waiting, the oldest for {format_seconds(self.waited_s)}."
        idle_s = min(self.waited_s, self._since_s(self._finished_ms))
        if idle_s < min(self._max_wait_s, DEFAULT_MAX_WAIT_S) or (
            self._tube.reserved and idle_s < STALLED_RUNS * (self._usual_run_s or 0)
        ):
            harm = self.judge_wait()
            text = f"Jobs wait{'' if harm is Harm.NONE else ' too long'}: {waiting}"
            return Symptom("late", harm, text, reason, jobs, cause, self.advise_max_wait())
        is_planned = 0 < self._pause_left_s <= MAX_PLANNED_PAUSE_S and not self._declared_s
        harm = self.judge_wait(is_idle=not is_planned)
        text = f"No job has finished for {format_seconds(idle_s)}: {waiting}"
        return Symptom("stalled", harm, text, reason, jobs, cause, self.advise_max_wait())

    def check_past_waits(self, recent: Figures) -> Symptom | None:
        """Report that recent jobs have waited for too long, even if no job does at this moment."""
        if recent.wait_p95_s is None or recent.wait_p95_s <= self._max_wait_s:
            return None
        text = f"5% of the recent jobs have waited for {format_seconds(recent.wait_p95_s)} or more."
        return Symptom("late", Harm.NONE, text, advice=self.advise_max_wait(recent.wait_p95_s))

    def check_blocked(self) -> Symptom | None:
        """Report a tube whose groups all wait, for example for the retries of their first jobs."""
        tube = self._tube
        if not tube.blocked or tube.unblocked or tube.reserved:
            return None
        if min(self.waited_s or 0, self._since_s(self._finished_ms)) < MIN_BLOCKED_S:
            return None
        text = f"No job can run: {format_count(tube.blocked, 'job')} blocked."
        reason, cause = self.find_reason()
        return Symptom("blocked", Harm.NONE, text, reason, tube.blocked, cause)

    def _lacks_workers(self) -> bool:
        tube = self._tube
        if tube.waiting or tube.reserved or tube.is_limited or self._pause_left_s:
            return False
        active_ms = max(self._observations.find_reserved_ms(tube.name), self._finished_ms)
        if active_ms and self._since_s(active_ms) < MIN_IDLE_S:
            return False
        minute = self._observations.between(tube.name, MIN_IDLE_S)
        return not (minute.completed or minute.failed)

    def _describe_missing_workers(self, waited_s: float) -> Symptom:
        text = (
            f"No worker is taking jobs: {self.backlog:,} waiting, the oldest for "
            f"{format_seconds(waited_s)}."
        )
        detail = ""
        if reserved_ms := self._observations.find_reserved_ms(self._tube.name):
            detail = f"The last job was reserved {format_seconds(self._since_s(reserved_ms))} ago."
        harm = self.judge_wait(is_idle=bool(reserved_ms or self._declared_s))
        return Symptom("no-workers", harm, text, detail, self.backlog, None, self.advise_max_wait())

    def find_reason(self) -> tuple[str, int | None]:
        """Return why jobs wait, or "", and the id of the job that causes it, or None."""
        tube, policy, oldest = self._tube, self._policy, self._oldest
        if self._pause_left_s:
            return "The tube is paused.", None
        if oldest is not None and tube.blocked and is_blocked(self._machine, oldest):
            group = self._machine.workflows.members[oldest.id].group
            first = group.held_by or (group.line.min() or (0, oldest.id))[1]
            return f"The group “{shorten(group.name)}” waits for job {first}.", first
        if self._running is not None and self._run_s >= self._max_wait_s:
            return self._describe_run(self._running), self._running.id
        if 0 < policy.concurrency <= tube.reserved:
            return "The policy's concurrency limit has been reached.", None
        minute = self._observations.between(tube.name, 60)
        if policy.rate and self._is_at_rate_limit(minute):
            return self._describe_small_burst(minute) or _RATE_LIMITED, None
        if minute.failed and not minute.completed:
            return "All attempts fail.", None
        if oldest is not None and oldest.pri > (tube.ready.min() or (0, 0))[0]:
            return "More urgent jobs are served first.", None
        if tube.waiting:
            return "", None
        if tube.reserved:
            done = format_count(minute.completed, "job")
            return f"All workers are busy: {done} done in a minute.", None
        return "No worker holds or awaits a job.", None

    def _is_at_rate_limit(self, minute: Figures) -> bool:
        """Return whether the limit holds jobs back, even if all workers are busy at this moment.

        Any reservation can empty the bucket, so that proves it only for a slow rate.
        """
        tube, per_s = self._tube, self._policy.rate_per_s
        if tube.waiting or (tube.limited_until_ms and per_s * 60 < MIN_MEASURED_RATE):
            return True
        return self._reaches_rate(minute)

    def _reaches_rate(self, minute: Figures) -> bool:
        expected = MIN_RATE_SHARE * self._policy.rate_per_s * minute.seconds
        return 0 < expected <= minute.completed + minute.failed

    def _describe_small_burst(self, minute: Figures) -> str:
        """Return the reason and the remedy if `burst` holds jobs back from idle workers, or ""."""
        policy = self._policy
        is_small = not policy.has_default_burst and policy.burst * _BURSTS_PER_S < policy.rate_per_s
        if not is_small or not minute.completed or self._reaches_rate(minute):
            return ""
        command = format_command("tube", "set", self._tube.name, "burst=")
        return f"The policy's burst keeps the tube below its rate. Run `{command}`."

    # -- lost jobs ------------------------------------------------------------------------------

    def check_losses(self) -> Symptom | None:
        """Report jobs that have expired or were evicted."""
        losses = self._observations.losses.find(self._tube.name, self._now_ms)
        if losses is None:
            return None
        fates = ((losses.expired, "expired"), (losses.evicted, "evicted"))
        counts = " and ".join(f"{format_count(jobs, 'job')} {fate}" for jobs, fate in fates if jobs)
        text = f"{counts} in the last {format_seconds(max(1, self._since_s(losses.first_ms)))}."
        jobs = losses.expired + losses.evicted
        if self._loses_all_jobs():
            reason, cause = self.find_reason()
            return Symptom(
                "lost", Harm.LOSING, text, f"No job finishes. {reason}".strip(), jobs, cause
            )
        ttl_ms, advice = self._policy.ttl_ms, ""
        if ttl_ms and not losses.evicted:
            if ttl_ms <= self._policy.max_wait_ms:
                return Symptom("lost", Harm.NONE, text, jobs=jobs)
            command = self._format_command(ceil(max(ttl_ms / 1000, self._max_wait_s)))
            advice = f"If jobs may expire, run `{command}` to make this a notice."
        return Symptom("lost", Harm.SOME_LOST, text, jobs=jobs, advice=advice)

    def _loses_all_jobs(self) -> bool:
        losses = self._observations.losses.find(self._tube.name, self._now_ms)
        if losses is None:
            return False
        return losses.last_ms - max(losses.first_ms, self._finished_ms) >= self._max_wait_s * 1000

    # -- single jobs ----------------------------------------------------------------------------

    def check_stuck_job(self) -> Symptom | None:
        """Report a job that does not end, even if no other job waits for it."""
        return self._check_attempts() or self._check_parents() or self._check_run()

    def _check_attempts(self) -> Symptom | None:
        """Find a job that keeps failing, or that keeps being postponed while nothing finishes."""
        idle_s = self._since_s(self._finished_ms)
        is_idle = idle_s >= self._max_wait_s
        running = [self._running] if self._running is not None else []
        journals = self._machine.workflows.journals
        for job in (*running, *self._ready, *self._sample_delayed(0)):
            retries, retry_error = self._observations.retries.get(job.id, (0, b""))
            age_s = self._since_s(self._observations.first_attempts.get(job.id, job.created_ms))
            attempts = self._machine.attempts(job)
            attempts += retries if is_idle or retry_error else 0
            # The waits between steps are releases too, but they are intended.
            attempts += job.activity.releases if is_idle and job.id not in journals else 0
            is_stuck = attempts >= MIN_STUCK_ATTEMPTS and not journals.find_awaited(job)
            if is_stuck and age_s >= self._max_wait_s:
                text = (
                    f"Job {job.id} has not finished after {attempts:,} attempts in "
                    f"{format_seconds(age_s)}."
                )
                error = self._machine.clients.errors.get(job.id)
                error = error or retry_error.decode(errors="ignore")
                detail = f"Last error: {shorten(error)}" if error else ""
                jobs = self._tube.jobs - len(self._tube.buried) if is_idle else 1
                if jobs > 1:
                    idle = format_seconds(min(idle_s, age_s))
                    text += f" No job has finished for {idle}: {jobs:,} unfinished."
                advice = self.advise_max_wait(age_s)
                return Symptom("stuck", Harm.DELAYED, text, detail, jobs, job.id, advice)
        return None

    def _check_parents(self) -> Symptom | None:
        """Find a parent that cannot become ready without help."""
        for job in self._sample_delayed(WAITING_MS):
            parent = self._machine.workflows.parents.get(job.id)
            age_s = self._since_s(job.created_ms)
            if parent is None or age_s < self._max_wait_s or parent.pending > parent.buried:
                continue
            if parent.buried or parent.is_open:
                text = f"Job {job.id} has waited for its children for {format_seconds(age_s)}."
                detail = "A child is buried." if parent.buried else "The parent is still open."
                advice = self.advise_max_wait(age_s)
                return Symptom("stuck", Harm.DELAYED, text, detail, 1, job.id, advice)
        return None

    def _sample_delayed(self, from_ms: int) -> list[Job]:
        if not self._tube.delayed:
            return []
        keys = islice(self._tube.delayed.from_item((from_ms, 0)), MAX_EXAMINED_JOBS)
        return [self._machine.jobs[id] for _, id in keys]

    def _check_run(self) -> Symptom | None:
        job = self._running
        if job is None or self._run_s < self._max_wait_s:
            return None
        harm, detail = Harm.NONE, ""  # without a usual time, long runs may be normal
        if (usual_s := self._usual_run_s) is not None:
            if self._run_s < STUCK_RUNS * usual_s:
                return None
            harm, detail = Harm.DELAYED, f"Most jobs take at most {format_seconds(usual_s)}."
        text = self._describe_run(job)
        return Symptom("stuck", harm, text, detail, 1, job.id, self.advise_max_wait())

    @property
    def _run_s(self) -> float:
        started_ms = self._observations.find_started_ms(self._running) if self._running else None
        return self._since_s(started_ms) if started_ms else 0

    def _describe_run(self, job: Job) -> str:
        return f"Job {job.id} has been running for {format_seconds(self._run_s)}."
