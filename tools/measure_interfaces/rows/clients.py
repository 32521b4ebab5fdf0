"""The Python clients and Node.js."""

from functools import partial

from raftd.lab.bench import rounds
from raftd.lab.bench.measurement import LoadOptions, measure
from raftd.lab.bench.servers.production import ProductionServer
from raftd.lab.bench.servers.raftd import RaftdServer
from tools.measure_interfaces.rows.typed_tasks import (
    TASK_POLICY,
    call_with_worker,
    list_jobs,
    run_handler,
)
from tools.measure_interfaces.setup import Row, Setup, call

NODE = "shop.mjs"
_FAILED_JOBS = 20


def consume(program: str, function: str, setup: Setup, size: int) -> float:
    setup.fill("orders", size)
    return call(program, function)(setup, size)


def put_many(setup: Setup, size: int) -> float:
    return setup.time(lambda: setup.fill("orders", size))


def _erase(setup: Setup, size: int) -> float:
    setup.fill("orders", size, headers={"tenant": "17"})
    return setup.time(lambda: setup.queue.erase("*", headers={"tenant": "17"}))


def _delete_many(setup: Setup, size: int) -> float:
    ids = setup.fill("orders", size, headers={"tenant": "17"})
    return setup.time(lambda: setup.queue.delete_many(ids))


def _add_failed_jobs(setup: Setup) -> None:
    setup.queue.set_policy("mail", {"dead_letter": "mail.dead"})
    setup.fill("mail", _FAILED_JOBS)
    for job in setup.queue.reserve_many("mail", count=_FAILED_JOBS):
        job.dead_letter("no such user")


def _find_failed(setup: Setup, size: int) -> float:
    setup.once(_add_failed_jobs)
    setup.once(Setup.fill, "orders", size)
    return setup.time(lambda: [list(setup.queue.find("mail", state="failed")) for _ in range(5)])


def _start_node_workers(setup: Setup) -> None:
    setup.queue.set_policies({"orders": TASK_POLICY, "steps": TASK_POLICY})
    setup.call(NODE, "startWorkers")


def _run_in_node(setup: Setup, size: int) -> float:
    setup.once(_start_node_workers)
    return setup.drain("orders", lambda: setup.fill("orders", size))


def _run_steps_in_node(setup: Setup, size: int) -> float:
    setup.once(_start_node_workers)
    return call(NODE, "runSteps")(setup, size)


def _start_cluster(setup: Setup, kind: type[RaftdServer]) -> RaftdServer:
    return setup.enter_context(kind(setup.directory))


def _put_with_load(kind: type[RaftdServer], setup: Setup, clients: int) -> float:
    """Return the CPU time of three nodes for a put."""
    server, load = setup.once(_start_cluster, kind), LoadOptions(seconds=0.7, warm_up=0.2)
    result = measure(server, rounds.Row("put", clients, 1, 200), load)
    return sum(result.cpu_s) / result.latencies.total()


PUT_EACH, _PUT_MANY = call("plain", "put_each"), call("plain", "put_many")
CONSUME = partial(consume, "plain", "consume")
ROWS = [
    Row("blocking.put", PUT_EACH, "asyncio", call("plain", "put_each_async"), 30),
    Row("blocking.consume", CONSUME, "asyncio", partial(consume, "plain", "consume_async"), 300),
    Row("blocking.find", list_jobs, "put_many", put_many, 300),
    Row(
        "blocking.find.failed",
        _find_failed,
        "no other jobs",
        lambda setup, _: _find_failed(setup, 0),
        10_000,
    ),
    Row("blocking.erase", _erase, "delete_many", _delete_many, 300),
    Row("asyncio.gather", call("plain", "put_concurrently"), "put_many", _PUT_MANY, 200),
    Row("twisted.gather", call("with_twisted", "put_concurrently"), "put_many", _PUT_MANY, 200),
    Row("twisted.consume", partial(consume, "with_twisted", "consume"), "blocking", CONSUME, 300),
    Row("node.put", call(NODE, "putEach"), "Client.put", PUT_EACH, 30),
    Row("node.all", call(NODE, "putConcurrently"), "put_many", _PUT_MANY, 200),
    Row("node.work", _run_in_node, "a plain handler", run_handler, 200),
    Row(
        "node.steps",
        _run_steps_in_node,
        "Python",
        call_with_worker("run", "run_steps"),
        30,
        "steps",
    ),
    Row(
        "production.put",
        partial(_put_with_load, ProductionServer),
        "no TLS, user and policy; nodes only",
        partial(_put_with_load, RaftdServer),
        64,
        "clients",
        1.18,
    ),
]
