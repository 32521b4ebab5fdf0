"""Typed tasks: values, workers, results, steps, signals, mailboxes and history."""

import time
from functools import partial

from tools.measure_interfaces.setup import TIMEOUT_S, Row, Setup, Way, call

#: The default policy of a task, for the workers with which tasks are compared.
TASK_POLICY = {"max_attempts": 10, "retain_s": 3600}
_LISTS = 100
_IDLE_S = 0.5


def start_shop(setup: Setup) -> None:
    setup.start_worker("shop.charge", "raftd work shop:app shop:recorded")


def run_handler(setup: Setup, size: int) -> float:
    setup.queue.set_policy("orders", TASK_POLICY)
    setup.start_worker("orders", "raftd work orders=plain:handle")
    return setup.drain("orders", lambda: setup.fill("orders", size))


def _run_task(tube: str, setup: Setup, size: int) -> float:
    start_shop(setup)
    return setup.drain(tube, lambda: setup.fill(tube, size))


def call_with_worker(function: str, *arguments: object) -> Way:
    """Return the way that calls a function of `shop.py` while its worker runs."""

    def way(setup: Setup, size: int) -> float:
        start_shop(setup)
        return call("shop", function, *arguments)(setup, size)

    return way


def _idle_and_run(setup: Setup, tasks: int) -> float:
    """Measure an idle period, and a job for each of 20 tasks."""
    tubes = [f"app{tasks}.task{number}" for number in range(0, tasks, tasks // 20)][:20]

    def run_each() -> None:
        for tube in tubes:
            setup.queue.wait(setup.queue.put(tube, "{}"), TIMEOUT_S)

    setup.start_worker(tubes[0], f"raftd work many_tasks:app{tasks}")
    run_each()  # all processes have started
    return setup.time(lambda: time.sleep(_IDLE_S)) + setup.time(run_each)


def _take_turns(sleeps: bool, setup: Setup, earlier: int) -> float:
    start_shop(setup)
    setup.call("shop", "start_agent", earlier, sleeps)
    return setup.time(lambda: setup.call("shop", "finish_agent", sleeps))


def _search_history(setup: Setup, size: int) -> float:
    setup.once(_RECORD, size)
    return call("shop", "search_history")(setup, size)


def list_jobs(setup: Setup, size: int) -> float:
    setup.once(Setup.fill, tube := f"orders-{size}", size)
    return setup.time(lambda: list(setup.queue.find(tube)))


def _at_size(way: Way, size: int) -> Way:
    return lambda setup, _: way(setup, size)


_RECORD = partial(_run_task, "recorded.charge")
_SLEEP, _CHAT = partial(_take_turns, True), partial(_take_turns, False)
_AWAIT_RESULTS = call_with_worker("await_results")
ROWS = [
    Row(
        "tasks.batch",
        call("shop", "put_batches"),
        "put_many",
        call("shop", "put_encoded"),
        100,
        target=4,
    ),
    Row("tasks.many", _idle_and_run, "20 tasks", _at_size(_idle_and_run, 20), 50, "tasks", 1.5),
    *(
        Row(
            f"tasks.put.{kind}",
            call("shop", "put_lists", _LISTS, kind),
            "Client.put",
            call("plain", "put_lists", _LISTS),
            10,
            "values",
        )
        for kind in ("json", "dataclass", "model")
    ),
    *(
        Row(f"tasks.run.{name}", partial(_run_task, tube), "a plain handler", run_handler, 100)
        for name, tube in [
            ("async", "shop.charge"),
            ("sync", "shop.charge_sync"),
            ("model", "shop.charge_model"),
            ("history", "recorded.charge"),
        ]
    ),
    Row(
        "tasks.results", _AWAIT_RESULTS, "only running them", partial(_run_task, "shop.charge"), 100
    ),
    Row("tasks.history", _search_history, "Client.find in the queue", list_jobs, 100),
    Row(
        "steps.run",
        call_with_worker("run", "run_steps"),
        "a put for each",
        call("plain", "put_each_async"),
        30,
        "steps",
    ),
    Row("steps.sleep", _SLEEP, "after 100 steps", _at_size(_SLEEP, 100), 500, "steps", 2),
    Row("steps.mailbox", _CHAT, "after 10 steps", _at_size(_CHAT, 10), 100, "steps"),
    Row("steps.signals", call_with_worker("approve"), "tasks without a wait", _AWAIT_RESULTS, 30),
    Row(
        "steps.children",
        call_with_worker("run", "spawn_children"),
        "tasks without a parent",
        _AWAIT_RESULTS,
        50,
    ),
]
