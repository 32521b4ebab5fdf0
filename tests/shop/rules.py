"""The rules by which the shop is judged. They use only its records and the logs.

1. Every acknowledged order ends: its steps run, and its waiter receives the expected outcome.
2. A step runs again only if it failed, its worker was killed or its reservation has ended, or if
   the step that publishes it has run again.
3. The steps of an ordered order run in sequence, and a cancelled step does not run.
4. Nothing is retried in a tight loop, and no log has a traceback. There is one exception: a worker
   that may not work has no allowance at the limits, and the frameworks log its rejected puts.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from itertools import pairwise

from tests.shop.storefront import GONE

#: A tight loop exceeds one of these numbers within a second.
MAX_RUNS_PER_S = 5
MAX_EQUAL_LINES_PER_S = 20
#: Seconds after which a worker must have noticed that a reservation had ended.
NOTICE_S = 30
#: The steps of the frameworks' workflows that another step publishes, separately from its own end.
PUBLISHERS = {"2": "1"}
_FRAMES = r"Traceback \(most recent call last\):\n(?:  .*\n)+"
#: The traceback of a task's rejected put, with those of the errors that wrap it.
_REJECTED_PUT = re.compile(
    rf"{_FRAMES}\S+Full: .*may not work.*\n(?:\nThe above exception .*\n\n{_FRAMES}.*\n)*"
)


@dataclass
class Step:
    #: The records `started`.
    runs: list[dict] = field(default_factory=list)
    done_s: list[float] = field(default_factory=list)
    failed_s: list[float] = field(default_factory=list)
    lost_s: list[float] = field(default_factory=list)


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
        #: The times at which orders were rejected, by the name of the error.
        self.rejections_s = defaultdict(list)
        #: Whether results may be missing, as they may after the memory limit was reached.
        self.allows_gone_results = False
        #: The start and the end of each period in which the workers may not work.
        self.revocations = []
        self._kills_s = defaultdict(list)

    def add(self, records):
        for record in records:
            event, subject, time_s = record["event"], record["subject"], record["time_s"]
            if event == "started":
                self.steps[subject].runs.append(record)
                self.starts[record["worker"]] += 1
            elif event in ("done", "failed", "lost"):
                getattr(self.steps[subject], f"{event}_s").append(time_s)
            elif event == "killed":
                self._kills_s[subject].append(time_s)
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
            self.rejections_s[record["error"].partition("(")[0]].append(record["time_s"])
        elif event == "told":
            record["may_be_gone"] = self.allows_gone_results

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
        for name, order in self.orders.items():
            if "placed" in order:
                yield from self._check_order(name, order)
        for name, step in self.steps.items():
            yield from self._check_runs(name, step)

    def _check_order(self, name, order):
        placed, told = order["placed"], order.get("told")
        if told is not None:
            is_excused = told["outcome"] == GONE and told["may_be_gone"]
            if told["outcome"] not in order.get("given up", placed)["outcomes"] and not is_excused:
                yield f"wrong outcome: the waiter of {name} was told {told['outcome']}"
        for step in placed["cancelled"]:
            if self.steps[f"{name}/{step}"].runs:
                yield f"cancelled: {name}/{step} ran"
        for first, second in pairwise(placed["steps"] if placed["is_ordered"] else ()):
            done_s, runs = self.steps[f"{name}/{first}"].done_s, self.steps[f"{name}/{second}"].runs
            if runs and not (done_s and done_s[0] <= runs[0]["time_s"]):
                yield f"order: {name}/{second} started before {first} was done"

    def _check_runs(self, name, step):
        order, _, own = name.partition("/")
        publisher = self.steps.get(f"{order}/{PUBLISHERS.get(own)}")
        copies = len(publisher.runs) if publisher else 1
        repeats = [pair for pair in pairwise(step.runs) if not self._has_cause(step, *pair)]
        for earlier, later in repeats[copies - 1 :]:
            yield f"repeated: {name} ran again after {later['time_s'] - earlier['time_s']:.1f} s"
        times_s = [run["time_s"] for run in step.runs]
        if any(b - a < 1 for a, b in zip(times_s, times_s[MAX_RUNS_PER_S:], strict=False)):
            yield f"tight loop: {name} ran {len(times_s)} times"

    def _has_cause(self, step, earlier, later):
        """Return whether the records show why a step has run again."""
        start_s, end_s = earlier["time_s"], later["time_s"]
        causes_s = step.failed_s + self._kills_s[earlier["worker"]]
        return (
            any(start_s <= cause_s <= end_s for cause_s in causes_s)
            or any(start_s <= lost_s <= end_s + NOTICE_S for lost_s in step.lost_s)
            or any(start_s <= to_s and from_s <= end_s for from_s, to_s in self.revocations)
        )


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
