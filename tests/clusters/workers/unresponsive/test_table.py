"""Every kind of worker against every way of being away, and every event at its node.

In each cell, a real worker starts a job and goes away. The event follows immediately. Later, the
tube gets a second job, and the worker returns or is replaced (`harness.py`). The expected results
follow from the rule in docs/start/guarantees.md, with the default settings:

    A silent worker keeps its jobs until their time to run ends, but receives no more. A
    disconnected worker has 5 seconds to return if its node saw it go, and otherwise its silence
    limit, at most 60 seconds. A period that ends during an outage begins again.
"""

from functools import cache
from itertools import product
from math import inf

import pytest

from tests.clusters.workers.unresponsive.cells import EVENTS, KINDS, SAME_LOOP, WAYS, Cell
from tests.clusters.workers.unresponsive.harness import RETURN_S, run_trial

pytestmark = pytest.mark.load

SESSION_TIMEOUT_S = 5
DEFAULT_SILENCE_LIMIT_S = 30
HOST_TIMEOUT_S = 15
MAX_PATIENCE_S = 60
#: Seconds by which a job can be lost early, because silence begins with the last ping.
EARLY_S = 2
#: Seconds by which it can be lost late, on an idle machine and beside other tests.
LATE_S = 3
BUSY_LATE_S = 30

CELLS = [Cell(*cell) for cell in product(EVENTS, KINDS, WAYS)]
SAMPLE = [
    Cell("restart", "celery-gevent", "blocked"),
    Cell("restart", "taskiq", "blocked"),
    Cell("restart", "asyncio-limit120", "intermittent"),
    Cell("restart", "work-asyncio", "blocked"),
    Cell("restart", "work-threads", "gil"),
    Cell("restart", "work-threads", "killed"),
]


def predict_loss(cell, seen):
    """Return the earliest and the latest time at which the worker loses its job, if it stays away.

    Of the observation `seen`, only the times of the event and of the last touch are used.
    """

    def find_end(end_s, period_s):
        return seen.event_end_s + period_s if seen.event_s < end_s < seen.event_end_s else end_s

    if cell.is_client_running:
        return inf, inf
    kind = KINDS[cell.kind]
    limit_s = kind.silence_limit_s or DEFAULT_SILENCE_LIMIT_S
    is_given_up = cell.way == "lost" and limit_s > HOST_TIMEOUT_S + MAX_PATIENCE_S
    closed_s = 0 if cell.way == "killed" else HOST_TIMEOUT_S if is_given_up else limit_s
    if cell.event in ("restart", "kill") and seen.event_s < closed_s:
        earliest_s = seen.event_s + min(kind.silence_limit_s or SESSION_TIMEOUT_S, MAX_PATIENCE_S)
        latest_s = earliest_s + SESSION_TIMEOUT_S  # the leader must first miss the node
    else:
        period_s = MAX_PATIENCE_S if is_given_up else SESSION_TIMEOUT_S
        # During an outage, the cluster learns of a closed connection only afterwards.
        earliest_s = latest_s = find_end(find_end(closed_s, 0) + period_s, period_s)
    ttr_end_s = find_end(seen.ttr_end_s, kind.ttr_s)
    return min(earliest_s, ttr_end_s), min(latest_s, ttr_end_s)


def is_race(cell):
    """Return whether the rule permits both results: the client has 5 seconds for a handshake, in
    which each turn of its loop takes a second."""
    kind = KINDS[cell.kind]
    is_slow = cell.way == "intermittent" and kind.client_runs_in == SAME_LOOP
    return is_slow and kind.silence_limit_s is None and cell.event in ("restart", "kill")


def check(cell, seen, late_s):
    earliest_s, latest_s = predict_loss(cell, seen)
    if cell.is_dead or earliest_s < seen.event_end_s + RETURN_S:
        assert seen.loss_s is not None, seen
        assert earliest_s - EARLY_S <= seen.loss_s <= latest_s + late_s, seen
    elif not is_race(cell):
        assert seen.loss_s is None, seen
    assert seen.runs == (1 if seen.loss_s is None else 2), seen
    assert seen.has_received_job == cell.is_client_running, seen
    assert seen.has_finished, seen


@pytest.fixture(scope="module")
def find_trial(request, tmp_path_factory):
    """A function that runs the selected cells of a test and an event, once."""

    @cache
    def find(test, event):
        items = (item for item in request.session.items if getattr(item, "function", None) is test)
        cells = [item.callspec.params["cell"] for item in items]
        try:
            directory = tmp_path_factory.mktemp(event)
            return run_trial(directory, [cell for cell in cells if cell.event == event])
        except Exception as error:  # otherwise, each of its cells would repeat the trial
            return error

    return find


@pytest.fixture
def seen(request, find_trial, cell):
    trial = find_trial(request.function, cell.event)
    if isinstance(trial, Exception):
        raise trial
    return trial[cell]


@pytest.mark.parametrize("cell", SAMPLE, ids=str)
def test_sample_follows_the_rule(cell, seen):
    check(cell, seen, BUSY_LATE_S)


@pytest.mark.parametrize("cell", CELLS, ids=str)
@pytest.mark.long
def test_whole_table_follows_the_rule(cell, seen):
    check(cell, seen, LATE_S)
