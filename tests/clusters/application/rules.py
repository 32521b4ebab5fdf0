"""The rules by which the shop is judged. They use only its records and the logs.

1. Every acknowledged order ends: its steps run, and its waiter receives the expected outcome and
   result, but not before the step is done.
2. A step runs again only if it failed, its worker was killed before the delete or its reservation
   has ended, or if the step that publishes it has run again.
3. A reservation does not end early, and a step fails only on purpose or because of a condition.
4. A step starts after the steps on which it depends. A cancelled or rejected step does not run.
5. A program exits only after a signal, or after it has reported that it may no longer work.
6. Nothing is retried in a tight loop, and no log has a traceback.

There is one exception: a worker that may not work has no allowance at the limits. The frameworks
log its rejected puts, and report the failure to the waiter before the step runs again.
"""

import re
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf

from tests.clusters.application.storefront import GONE
from tests.clusters.application.tasks import RESULT_TTL_S

#: A tight loop exceeds one of these numbers within a second.
MAX_RUNS_PER_S = 5
MAX_EQUAL_LINES_PER_S = 20
#: Seconds after which a worker must have noticed that a reservation had ended.
NOTICE_S = 30
#: Seconds after which a worker must have deleted the job of a finished step. As with the other
#: timeouts of the shop, anything slower counts as a stall.
DELETE_S = 90
#: The session timeout and the shortest time to run, before which no reservation can expire.
MIN_RESERVATION_S = 5
#: Maximum difference in seconds between durations in the cluster's time and in the records.
CLOCK_SLACK_S = 0.1
#: The errors that mean that a reservation or its session may have ended.
LOSS_ERRORS = {"LostReservation", "OutcomeUnknown", "TimedOut", "Unreachable"}
#: The steps of the frameworks' workflows that another step publishes, separately from its own end.
PUBLISHERS = {"2": "1"}
_FRAMES = r"Traceback \(most recent call last\):\n(?:  .*\n)+"
#: The traceback of a task's rejected put, with those of the errors that wrap it.
_REJECTED_PUT = re.compile(
    rf"{_FRAMES}\S+Full: .*(?:may not work|policy limit reached).*\n"
    rf"(?:\nThe above exception .*\n\n{_FRAMES}.*\n)*"
)


@dataclass
class Step:
    """The records of a step, and the times of the events that have no details."""

    runs: list[dict] = field(default_factory=list)
    failures: list[dict] = field(default_factory=list)
    losses: list[dict] = field(default_factory=list)
    done_s: list[float] = field(default_factory=list)
    deleted_s: list[float] = field(default_factory=list)
    unanswered_s: list[float] = field(default_factory=list)
    #: Whether the step may run although a put of its order was rejected.
    is_accepted: bool = False

    def was_done(self, time_s):
        return min(self.done_s, default=inf) <= time_s


class Ledger:
    """The state of the orders, according to the records."""

    def __init__(self):
        self.steps = defaultdict(Step)
        #: The last record of each event, by order.
        self.orders = defaultdict(dict)
        #: The orders that are being placed, or have not ended.
        self.open_orders = set()
        #: For each counter, the time at which it began its last acknowledged order.
        self.last_placed_s = {}
        #: The number of runs, by worker.
        self.starts = Counter()
        #: The times at which orders were rejected, by the name of each class of the error.
        self.rejections_s = defaultdict(list)
        #: Whether results may be missing, as they may after the memory limit was reached.
        self.allows_gone_results = False
        #: The names of the errors with which steps may fail. The conditions add their own.
        self.allowed_errors = {"Retry"}
        #: The start and the end of each period in which the workers may not work.
        self.revocations = []
        self._suspensions = []
        self._kills_s = defaultdict(list)
        self._terminated_pids = set()
        self._exits = []

    def add(self, records):
        for record in records:
            event, subject, time_s = record["event"], record["subject"], record["time_s"]
            if event == "started":
                self.steps[subject].runs.append(record)
                self.starts[record["worker"]] += 1
            elif event in ("done", "deleted", "unanswered"):
                getattr(self.steps[subject], f"{event}_s").append(time_s)
            elif event == "failed":
                self.steps[subject].failures.append(record)
            elif event == "lost":
                self.steps[subject].losses.append(record)
            elif event == "killed":
                self._kills_s[subject].append(time_s)
            elif event == "terminated":
                self._terminated_pids.add(record["pid"])
            elif event == "exited":
                self._exits.append(record)
            elif event == "suspended":
                self._suspensions.append((record["since_s"], time_s))
            elif event == "partly placed":
                for step in record["steps"]:
                    self.steps[f"{subject}/{step}"].is_accepted = True
            elif event == "revoked":
                self.revocations.append((record["since_s"], time_s))
            else:
                self._add_to_order(event, subject, record)
        self.open_orders = {name for name in self.open_orders if self._find_missing(name)}

    def _add_to_order(self, event, name, record):
        order = self.orders[name]
        order[event] = record
        if event == "placing":
            self.open_orders.add(name)
        elif event == "placed":
            self.last_placed_s[order["placing"]["counter"]] = order["placing"]["time_s"]
        elif event == "not placed":
            for kind in record["kinds"]:
                self.rejections_s[kind].append(record["time_s"])
        elif event == "told":
            has_expired = record["time_s"] - order["placing"]["time_s"] >= RESULT_TTL_S
            record["may_be_gone"] = self.allows_gone_results or has_expired

    def _find_missing(self, name):
        """Return the steps and replies that an order is still waiting for."""
        order = self.orders[name]
        if "placed" not in order:
            return [] if "not placed" in order else ["a reply to its put"]
        spared = order.get("given up", {}).get("steps", ())
        missing = [
            f"step {step}"
            for step in order["placed"]["steps"]
            if step not in spared and not self.steps[f"{name}/{step}"].done_s
        ]
        return missing if "told" in order else [*missing, "an outcome for its waiter"]

    def find_problems(self):
        """Yield the violations of the rules. Call this after the shop has had time to drain."""
        for name in sorted(self.open_orders):
            yield f"stalled: {name} lacks {', '.join(self._find_missing(name))}"
        yield from self._check_exits()
        for name, order in self.orders.items():
            if "placed" in order:
                yield from self._check_steps(name, order["placed"])
                if "told" in order:
                    yield from self._check_waiter(name, order)
        for name, step in self.steps.items():
            yield from self._check_rejection(name, step)
            yield from self._check_errors(name, step)
            yield from self._check_runs(name, step)

    def _check_exits(self):
        for record in self._exits:
            was_revoked = _overlaps(self.revocations, record["since_s"], record["time_s"])
            is_explained = was_revoked and "lacks the right work" in record["error"]
            if not is_explained and record["pid"] not in self._terminated_pids:
                error = record["error"] or "no message"
                yield f"exit: {record['subject']} exited with status {record['status']}: {error}"

    def _check_steps(self, name, placed):
        for step in placed["cancelled"]:
            if self.steps[f"{name}/{step}"].runs:
                yield f"cancelled: {name}/{step} ran"
        for sequence in placed["sequences"]:
            for first, second in pairwise(sequence):
                runs = self.steps[f"{name}/{second}"].runs
                if runs and not self.steps[f"{name}/{first}"].was_done(runs[0]["time_s"]):
                    yield f"order: {name}/{second} started before {first} was done"

    def _check_waiter(self, name, order):
        placed, told = order["placed"], order["told"]
        outcome, awaited = told["outcome"], f"{name}/{placed['awaited']}"
        if outcome not in order.get("given up", placed)["outcomes"]:
            is_gone = outcome == GONE and told["may_be_gone"]
            if not is_gone and not self._lacked_allowance(awaited, told["time_s"]):
                yield f"wrong outcome: the waiter of {name} was told {outcome}"
        elif outcome == "done":
            if not self.steps[awaited].was_done(told["time_s"]):
                yield f"early outcome: the waiter of {name} was told before {awaited} was done"
            if told["result"] != placed["result"]:
                yield f"wrong result: {name} returned {told['result']}, not {placed['result']}"

    def _lacked_allowance(self, name, until_s):
        """Return whether a step has failed at a limit, while its worker had no right to work."""
        failures = (each for each in self.steps[name].failures if "TubeFull" in each["kinds"])
        times_s = (each["time_s"] for each in failures if each["time_s"] <= until_s)
        return any(_overlaps(self.revocations, time_s, time_s) for time_s in times_s)

    def _find_record(self, step_name, event):
        """Return a record of a step's order, or an empty one. Scheduled steps have no order."""
        return self.orders.get(step_name.partition("/")[0], {}).get(event, {})

    def _check_rejection(self, name, step):
        error = self._find_record(name, "not placed")
        if step.runs and not step.is_accepted and "Refused" in error.get("kinds", ()):
            yield f"rejected: {name} ran although its put raised {error['error']}"

    def _check_errors(self, name, step):
        for loss in step.losses:
            if not self._can_have_ended(name, loss):
                yield f"early loss: the reservation of {name} ended without a cause"
        for failure in step.failures:
            if not self._is_allowed(name, failure):
                yield f"failure: {name} raised {failure['error']}"

    def _is_allowed(self, name, failure):
        kinds = set(failure["kinds"])
        if kinds & LOSS_ERRORS:
            return self._can_have_ended(name, failure)
        return bool(kinds & self.allowed_errors)

    def _can_have_ended(self, name, loss):
        """Return whether a reservation can have ended by the time of the record `loss`.

        It began after the worker asked for a job, and after the storefront began the order.
        """
        start_s = loss.get("reserving_s") or self._find_record(name, "placing").get("time_s", -inf)
        limit_s = min(loss.get("time_limit_s") or inf, MIN_RESERVATION_S)
        has_expired = loss["time_s"] - start_s >= limit_s - CLOCK_SLACK_S
        return has_expired or _overlaps(
            self.revocations + self._suspensions, start_s, loss["time_s"]
        )

    def _check_runs(self, name, step):
        order, _, own = name.partition("/")
        publisher = self.steps.get(f"{order}/{PUBLISHERS.get(own)}")
        copies = len(publisher.runs) if publisher else 1
        for earlier, later in list(self._find_repeats(step))[max(0, copies - 1) :]:
            yield f"repeated: {name} ran again after {later['time_s'] - earlier['time_s']:.1f} s"
        times_s = [run["time_s"] for run in step.runs]
        if any(b - a < 1 for a, b in zip(times_s, times_s[MAX_RUNS_PER_S:], strict=False)):
            yield f"tight loop: {name} ran {len(times_s)} times"

    def _find_repeats(self, step):
        """Yield the consecutive runs of a step for which the records show no cause."""
        # A worker can notice a loss after the next run has started. Each loss explains one run.
        losses_s = sorted([*step.unanswered_s, *(loss["time_s"] for loss in step.losses)])
        for earlier, later in pairwise(step.runs):
            start_s, end_s = earlier["time_s"], later["time_s"]
            if self._was_interrupted(step, earlier, end_s):
                continue
            if causes_s := [lost_s for lost_s in losses_s if start_s <= lost_s <= end_s + NOTICE_S]:
                losses_s.remove(causes_s[0])
            else:
                yield earlier, later

    def _was_interrupted(self, step, run, end_s):
        """Return whether a run has failed, or was kept from deleting its job, before `end_s`."""
        start_s = run["time_s"]
        if any(start_s <= failure["time_s"] <= end_s for failure in step.failures):
            return True
        if any(start_s <= deleted_s <= end_s for deleted_s in step.deleted_s):
            return False
        end_s = min([end_s, *(done_s + DELETE_S for done_s in step.done_s if done_s >= start_s)])
        kills = [(kill_s, kill_s) for kill_s in self._kills_s[run["worker"]]]
        return _overlaps(kills + self.revocations, start_s, end_s)


def _overlaps(periods, start_s, end_s):
    return any(start_s <= to_s and from_s <= end_s for from_s, to_s in periods)


def check_log(name, text, was_revoked=False):
    """Yield the violations of the rules in the log of a node or program."""
    if was_revoked:
        text = _REJECTED_PUT.sub("", text)
    if count := text.count("Traceback (most recent call last)"):
        yield f"traceback: {name} has {count}"
    # Lines are equal if they differ only in the fraction of the second.
    lines = Counter(re.sub(r"(?<=\d\d:\d\d:\d\d)[.,]\d+", "", line) for line in text.splitlines())
    for line, count in lines.items():
        if count > MAX_EQUAL_LINES_PER_S and re.search(r"\d\d:\d\d:\d\d", line):
            yield f"tight loop: {name} has {count} times {line[:200]!r}"
