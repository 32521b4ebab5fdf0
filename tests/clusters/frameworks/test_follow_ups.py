"""Test which Celery tasks wait for room without a time limit, and why their jobs are kept."""

from contextvars import copy_context
from types import SimpleNamespace
from unittest.mock import patch

import pytest

celery = pytest.importorskip("celery", reason="requires Celery: pip install '.[celery]'")

from celery.app.trace import build_tracer  # noqa: E402

from raftd.celery import follow_ups  # noqa: E402
from raftd.client.calls.attempts import current_attempt  # noqa: E402
from raftd.client.calls.puts import to_put  # noqa: E402

pytestmark = pytest.mark.slow

STEP = celery.Signature("step")
MEMBER = STEP.clone(chord=STEP)


@pytest.mark.parametrize(
    ("chain", "can_repeat"),
    [
        (None, True),
        ([STEP, STEP], True),
        ([celery.chord([STEP], STEP)], True),
        ([MEMBER, STEP], False),
        ([celery.chord([STEP], MEMBER)], False),
    ],
)
def test_step_of_a_member_of_a_chord_is_not_repeated(chain, can_repeat):
    request = celery.app.task.Context(chain=chain)
    task = SimpleNamespace(name="step", acks_late=True, request=request)

    def trace():
        follow_ups._task_started(task)
        return current_attempt.get().can_repeat

    assert copy_context().run(follow_ups.run_attempt, 1, None, trace) is can_repeat


def test_puts_of_a_task_name_its_job():
    def trace():
        return to_put("next", [b""], {}).running_job

    assert [follow_ups.run_attempt(7, None, trace), trace()] == [7, 0]


@pytest.mark.filterwarnings("ignore:Exception raised outside body")
@pytest.mark.parametrize("link", ["chain", "callbacks"])
@pytest.mark.parametrize("is_sent", [False, True])
def test_error_of_a_buried_step_says_whether_its_successor_was_sent(link, is_sent):
    app = celery.Celery(set_as_current=False)

    @app.task(shared=False)
    def task():
        pass

    trace = build_tracer(task.name, task, app=app)
    request = {"id": "a", "delivery_info": {}, link: [dict(STEP)]}
    with (
        patch.object(celery.Signature, "apply_async", side_effect=None if is_sent else OSError),
        patch.object(task.backend, "store_result", side_effect=OSError),
    ):
        end = follow_ups.run_attempt(1, None, trace, "a", (), {}, request)
    action, error = end.verdict[:2]
    assert (action, "its next tasks were sent" in error) == ("bury", is_sent)
