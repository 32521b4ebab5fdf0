"""Five incidents among healthy tubes, on simulated nodes whose dashboard a browser can open.

python -m tests.clusters.dashboard.incidents [--nodes N]

The program simulates a quiet period and then the incidents as fast as it can. It then prints the
address of the dashboard, and continues in real time until its standard input is closed. It takes no
further samples, so the figures are the same in each run, however long a test takes.
"""

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from random import Random
from typing import Any

import click
import msgspec

from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.config import Config
from raftd.server.listeners.auth.authentication import Authentication
from raftd.server.listeners.client_limits import ConnectionLimiter
from raftd.server.listeners.context import ServerContext
from raftd.server.listeners.event_reporter import EventReporter
from raftd.server.listeners.runtime.periodic import repeat
from raftd.server.listeners.stats import own_status
from raftd.server.node.monitoring.series import SAMPLE_INTERVAL_S
from raftd.server.web.application import WebApplication
from tests.support.paths import ROOT

QUIET_S = 600
INCIDENT_S = 300
HEALTHY_TUBES = 200
#: The tubes with the incidents.
FAILING, ABANDONED, SLOW, HELD, FULL = "billing", "thumbnails", "geocode", "ledger", "exports"
HELD_GROUP = "account-7"
#: Clients act at multiples of this interval, so that they share log entries.
_STEP_US = 100_000

_AREAS = "mail search push orders users stock reviews feeds audit media"
_ACTIONS = (
    "send index sync import notify archive render verify cleanup digest "
    "refresh publish merge scan rank resize backup tag count expire"
)
_TRACEBACK = """Traceback (most recent call last):
  File "/srv/shop/{module}.py", line {line}, in {function}
    {code}
{error}
"""


def _make_failure(error: str, **place: object) -> tuple[str, str]:
    return error, _TRACEBACK.format(error=error, **place)


@dataclass
class Flow:
    """The producer and the workers of a tube. `fail` returns the error and traceback of a job."""

    tube: str
    puts_per_s: float
    run_s: float = 0.2
    workers: int = 1
    tasks: tuple[str, ...] = ("run",)
    groups: int = 0
    policy: Policy | None = None
    fail: Callable[[dict], tuple[str, str] | None] = lambda task: None
    sessions: list[Any] = field(default_factory=list)


class Application:
    """The clients of one node."""

    def __init__(self, cluster: SimCluster) -> None:
        self._scheduler, self._node = cluster.scheduler, cluster[cluster.leader]
        self._producer = self._node.open_session(lambda: None)
        self._orders = 10_000
        self.random = Random(1)

    def start(self, flow: Flow) -> Flow:
        if flow.policy is not None:
            changes = [PolicyChange(flow.tube, flow.policy)]
            self._submit(self._producer, c.SetPolicies(self._producer.number, changes))
        for _ in range(flow.workers):
            session = self._node.open_session(lambda: None)
            flow.sessions.append(session)
            self._submit(session, c.Watch(session.number, flow.tube))
            self._submit(session, c.Ignore(session.number, "default"))
            self._reserve(flow, session)
        self._call_later(self.random.expovariate(flow.puts_per_s), self._put, flow)
        return flow

    def _call_later(self, delay_s: float, call: Callable[..., None], *args: object) -> None:
        now_us = self._scheduler.now_us
        steps = round((now_us + delay_s * 1e6) / _STEP_US)
        self._scheduler.after(max(0, steps * _STEP_US - now_us), call, *args)

    def _submit(self, session: Any, command: c.Command, on_reply=lambda reply, index: None) -> None:
        session.submit(command, on_reply)
        self._node.wake()

    def _put(self, flow: Flow) -> None:
        self._orders += 1
        group = f"account-{self.random.randrange(flow.groups)}" if flow.groups else ""
        task = {
            "task_name": f"{flow.tube}.{self.random.choice(flow.tasks)}",
            "task_id": str(self._orders),
            "args": [self._orders],
            "kwargs": {"account": group} if group else {},
        }
        job = o.NewJob(2048, 0, 120_000, msgspec.json.encode(task))
        put = o.Put(flow.tube, [job], group=group)
        self._submit(self._producer, c.Perform(self._producer.number, put))
        self._call_later(self.random.expovariate(flow.puts_per_s), self._put, flow)

    def _reserve(self, flow: Flow, session: Any) -> None:
        def reserved(job: Any, index: int) -> None:
            run_s = flow.run_s * self.random.lognormvariate(0, 0.3)
            self._call_later(run_s, self._finish, flow, session, job)

        self._submit(session, c.Reserve(session.number, None), reserved)

    def _finish(self, flow: Flow, session: Any, job: Any) -> None:
        if session not in flow.sessions:
            return
        command: c.Command = c.Delete(session.number, job.id)
        if failure := flow.fail(msgspec.json.decode(job.body)):
            error, traceback = failure
            fail = o.Fail([(job.id, 0)], error=error, traceback=traceback)
            command = c.Perform(session.number, fail)
        self._submit(session, command)
        self._reserve(flow, session)


def _fail_charge(task: dict) -> tuple[str, str] | None:
    if task["task_name"] != f"{FAILING}.charge" or task["args"][0] % 3:
        return None
    code = 'rate = rates[order["currency"]]'
    return _make_failure(
        "KeyError: 'currency'", module="billing", line=88, function="charge", code=code
    )


def _fail_one_booking() -> Callable[[dict], tuple[str, str] | None]:
    invalid: list[int] = []

    def fail(task: dict) -> tuple[str, str] | None:
        if not invalid and task["kwargs"]["account"] == HELD_GROUP:
            invalid.extend(task["args"])
        if task["args"] != invalid:
            return None
        error = f"ValueError: entry {invalid[0]} does not balance"
        return _make_failure(error, module="ledger", line=41, function="book", code="check(entry)")

    return fail


def stage(cluster: SimCluster) -> None:
    """Run the application through the quiet period and the first minutes of the incidents."""
    application = Application(cluster)
    random = application.random

    def fail_rarely(task: dict) -> tuple[str, str] | None:
        if random.random() >= 0.01:
            return None
        error = f"TimeoutError: no reply for order {task['args'][0]} after 5 s"
        return _make_failure(error, module="http", line=17, function="post", code="reply.wait()")

    retries = Policy(max_attempts=3, backoff_ms=(5_000, 60_000))
    names = [f"{area}.{action}" for action in _ACTIONS.split() for area in _AREAS.split()]
    for rank, name in enumerate(names[:HEALTHY_TUBES], 1):
        run_s, workers = random.uniform(0.1, 0.6), 4 if rank < 10 else 1
        application.start(Flow(name, 2.5 / rank, run_s, workers, policy=retries, fail=fail_rarely))
    ordered = Policy(max_attempts=2, is_ordered=True, holds_on_dead=True)
    tasks = ("charge", "send_receipt")
    failing, abandoned, slow, held, full = map(
        application.start,
        (
            Flow(FAILING, 3, 0.3, 4, tasks, policy=retries, fail=fail_rarely),
            Flow(ABANDONED, 1.5, 0.5, 3, ("resize",)),
            Flow(SLOW, 2, 0.3, 4, ("look_up",)),
            Flow(HELD, 1.5, 0.2, 2, ("book",), groups=8, policy=ordered),
            Flow(FULL, 0.5, 1.0, 1, ("write_csv",), policy=Policy(max_jobs=200)),
        ),
    )
    cluster.scheduler.run(cluster.scheduler.now_us + QUIET_S * 1_000_000)
    failing.fail = lambda task: _fail_charge(task) or fail_rarely(task)
    while abandoned.sessions:
        abandoned.sessions.pop().close()
    slow.run_s = 4.0
    held.fail = _fail_one_booking()
    full.puts_per_s = 4
    cluster.scheduler.run(cluster.scheduler.now_us + INCIDENT_S * 1_000_000)


def start_dashboard(cluster: SimCluster, reactor: Any) -> WebApplication:
    for process in cluster.processes.values():
        node = process.node
        node.statuses.get_local_status = lambda node=node: own_status(node, ServerContext(), "")
    clock: Any = cluster.processes[cluster.leader].store._clock
    context = ServerContext()
    web = WebApplication(
        Config("shop", "unused", {}),
        clock,
        ConnectionLimiter(reactor, 100),
        context,
        Authentication(reactor),
        EventReporter(cluster.leader, context, lambda configuration: None, lambda: None),
    )
    web.site.clock = reactor  # for the timeouts of real connections
    web.attach(cluster[cluster.leader])
    web.startService()
    return web


@contextmanager
def serve_incidents(nodes: int = 1) -> Iterator[str]:
    """Run this program, and yield the address of its dashboard."""
    command = [sys.executable, "-m", __name__, "--nodes", str(nodes)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=ROOT, text=True, **pipes) as process:
        address = process.stdout.readline().strip()
        assert address, "the simulation failed"
        yield address


@click.command()
@click.option("--nodes", default=1, show_default=True, help="Number of nodes.")
def main(nodes: int) -> None:
    from twisted.internet import reactor, task, threads

    cluster = SimCluster(nodes)
    cluster.config = msgspec.structs.replace(
        cluster.config, cluster="shop", max_memory_bytes=1 << 28
    )
    cluster.start()
    cluster.run(3_000)  # for the election
    scheduler = cluster.scheduler
    web = start_dashboard(cluster, reactor)
    observations = cluster[cluster.leader].observations
    sampling = repeat(scheduler, SAMPLE_INTERVAL_S, lambda: list(observations.sample()))
    sampling.startService()
    stage(cluster)
    sampling.stopService()
    port = reactor.listenTCP(0, web.site, interface="127.0.0.1")
    click.echo(f"http://127.0.0.1:{port.getHost().port}")
    task.LoopingCall(lambda: scheduler.run(scheduler.now_us + 10_000)).start(0.01)
    threads.deferToThread(sys.stdin.read).addBoth(lambda _: reactor.stop())
    reactor.run()


if __name__ == "__main__":
    main()
