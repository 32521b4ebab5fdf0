"""Celery, Dramatiq, Taskiq and Django, against typed tasks. Each task stores its result."""

from functools import partial

from tools.measure_interfaces.setup import Row, Setup, call

#: The tube and the worker of each program.
_WORKERS = {
    "shop": ("shop.charge", "raftd work shop:app"),
    "with_celery": ("celery", "celery -A with_celery worker --concurrency 1"),
    "with_dramatiq": ("default", "dramatiq with_dramatiq --processes 1"),
    "with_taskiq": ("taskiq", "taskiq worker with_taskiq:broker --workers 1"),
    "with_django": ("default", "django raftd_worker --settings django_settings"),
}


def _run_and_fetch(program: str, setup: Setup, size: int) -> float:
    tube, worker = _WORKERS[program]
    setup.start_worker(tube, worker)
    running_s = setup.drain(tube, lambda: setup.call(program, "send", size))
    return running_s + call(program, "fetch_results")(setup, size)


ROWS = [
    Row(f"{name}.{feature}", way(f"with_{name}"), "typed tasks", way("shop"), 20, "tasks")
    for name in ("celery", "dramatiq", "taskiq", "django")
    for feature, way in [
        ("send", lambda program: call(program, "send")),
        ("results", lambda program: partial(_run_and_fetch, program)),
    ]
]
