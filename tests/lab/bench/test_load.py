"""Test the load generator with scripted servers, and the evaluation of its results."""

import io
import itertools
import os
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable

import pytest
from rich.console import Console

from raftd.cli.testing.demo_runner import Demo
from raftd.common.errors import LoadError
from raftd.lab.bench.loaders.generator import LoadResult, Spec, run
from raftd.lab.bench.rounds import Round, ServerResults
from raftd.lab.bench.servers.processes import cpu_time_s
from raftd.lab.workload import Workload
from raftd.protocol.connection.admin import NoReply
from raftd.testing.node_stats import fetch_stats

pytestmark = pytest.mark.slow

GREETING_REPLIES = [b"USING t", b"WATCHING 2", b"WATCHING 1"]


class ScriptedServer:
    """A server on loopback that accepts one connection and passes it to `serve` as a file."""

    def __init__(self, serve: Callable[[io.BufferedRWPair], None]) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = self._listener.getsockname()
        self._serve = serve
        self._thread = threading.Thread(target=self._run, daemon=True)

    def _run(self) -> None:
        connection, _ = self._listener.accept()
        with connection, connection.makefile("rwb", buffering=0) as file:
            try:
                self._serve(file)
            except OSError:
                pass  # the load generator has finished

    def __enter__(self) -> ScriptedServer:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._listener.close()
        self._thread.join(10)
        assert not self._thread.is_alive()


def reply_with(*answers: bytes) -> Callable[[io.BufferedRWPair], None]:
    """Return a server function that replies to the commands after the greeting with `answers`.

    The last reply is repeated.
    """

    def serve(file: io.BufferedRWPair) -> None:
        left = [*GREETING_REPLIES, *answers]
        while line := file.readline():
            if line.startswith(b"put "):
                file.readline()
            file.write(left[0] + b"\r\n")
            if len(left) > 1:
                left.pop(0)

    return serve


def load(spec: Spec) -> LoadResult:
    """Run the load generator with a clock that advances by one millisecond at each call."""
    moments = itertools.count(step=1_000_000)
    return run(spec, now_ns=lambda: next(moments))


def spec(address: tuple[str, int], **changes: object) -> Spec:
    values = {
        "connections": 1,
        "in_flight": 1,
        "body_bytes": 3,
        "work": "put",
        "warm_up_s": 0.0,
        "seconds": 0.05,
        "tubes": ("t",),
        **changes,
    }
    return Spec([address], **values)


def test_completed_puts_are_counted():
    with ScriptedServer(reply_with(b"INSERTED 1")) as server:
        result = load(spec(server.address, in_flight=4))
    assert sum(result.latencies.values()) > 0
    assert result.seconds == pytest.approx(0.05, abs=0.01)


def test_cycle_sends_put_reserve_and_delete():
    served = []

    def serve(file: io.BufferedRWPair) -> None:
        while line := file.readline():
            if line.startswith(b"put "):
                file.readline()
            served.append(line.split()[0])
            word = {
                b"put": b"INSERTED 7",
                b"reserve": b"RESERVED 7 3\r\nxxx",
                b"delete": b"DELETED",
                b"use": b"USING t",
                b"ignore": b"WATCHING 1",
            }
            file.write(word.get(served[-1], b"WATCHING 2") + b"\r\n")

    with ScriptedServer(serve) as server:
        result = load(spec(server.address, work="cycle", in_flight=2))
    assert served[3:9] == [b"put", b"put", b"reserve", b"reserve", b"delete", b"delete"]
    assert sum(result.latencies.values()) == pytest.approx(served.count(b"delete"), abs=2)


@pytest.mark.parametrize(
    ("work", "answers", "error"),
    [
        ("put", [b"OUT_OF_MEMORY"], "OUT_OF_MEMORY"),
        ("cycle", [b"DRAINING"], "DRAINING"),
        ("cycle", [b"INSERTED 1", b"TIMED_OUT"], "TIMED_OUT"),
        ("cycle", [b"INSERTED 1", b"RESERVED 1 3\r\nxxx", b"NOT_FOUND"], "NOT_FOUND"),
    ],
)
def test_unexpected_reply_stops_the_measurement(work, answers, error):
    with ScriptedServer(reply_with(*answers)) as server, pytest.raises(LoadError, match=error):
        load(spec(server.address, work=work))


def test_put_that_nats_rejects_is_not_counted():
    def serve(file):
        error = b'{"error":{"code":503},"stream":"t","seq":0}'
        while line := file.readline():
            if line.startswith(b"PING"):
                file.write(b"PONG\r\n")
            elif line.startswith(b"PUB"):
                file.write(b"MSG inbox 1 %d\r\n%b\r\n" % (len(error), error))

    with ScriptedServer(serve) as server, pytest.raises(LoadError, match="503"):
        load(spec(server.address, protocol="nats"))


def test_closed_connection_stops_the_measurement():
    def serve(file: io.BufferedRWPair) -> None:
        for answer in GREETING_REPLIES:
            file.readline()
            file.write(answer + b"\r\n")

    with ScriptedServer(serve) as server, pytest.raises((LoadError, ConnectionResetError)):
        load(spec(server.address))


def test_rates_and_quantiles():
    results = ServerResults()
    results.add(Round(Counter({10: 98, 500: 1, 1_000: 1}), 2.0, 0.3, [0.01, 0.004, 0.006]))
    assert results.rate == 50
    assert (results.leader_us, results.follower_us, results.total_us) == (100, 50, 200)
    assert [round(results.quantile_s(fraction), 6) for fraction in (0.5, 0.98, 0.99, 0.999)] == [
        0.0001,
        0.0001,
        0.005,
        0.01,
    ]
    results.add(
        Round(Counter({10: 400}), 2.0, 0.2, [])
    )  # no processor time, because the leader has changed
    results.add(Round(Counter({10: 2}), 2.0, 0.2, [0.0, 0.0, 0.0]))
    assert (results.rate, results.generator_cpu) == (50, 0.3)
    assert results.leader_us == 50


def test_cpu_time_of_a_process():
    before = cpu_time_s(os.getpid())
    deadline = time.process_time() + 0.1
    while time.process_time() < deadline:
        pass
    assert cpu_time_s(os.getpid()) - before >= 0.08


def test_cpu_time_includes_running_and_exited_children():
    script = "import time\nwhile time.process_time() < 0.1: pass\nprint(flush=True)\ninput()"
    before = cpu_time_s(os.getpid())
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, "-c", script], stdin=pipe, stdout=pipe) as child:
        child.stdout.readline()
        assert cpu_time_s(os.getpid()) - before >= 0.08
        child.communicate(b"\n")
    assert cpu_time_s(os.getpid()) - before >= 0.08


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (b"UNKNOWN_COMMAND\r\n", "does not use the beanstalkd protocol"),
        (b"", "the server closed the connection; it may have reached its connection limit"),
        (b"OK 99999999999\r\n", "does not use"),
        (b"x" * 100_000, "does not use"),
        (b"OK " + b"9" * 5_000 + b"\r\n", "does not use"),
        (b"OK 500\r\n---\ncurrent-jobs-ready: 1\n", "does not use"),
        (b"OK 6\r\n[1, 2]\r\n", "invalid reply"),
        (b"OK 8\r\n---\na: 1\r\n", "invalid reply"),
    ],
)
def test_invalid_stats_reply_is_rejected(answer, error):
    def serve(file: io.BufferedRWPair) -> None:
        file.readline()
        file.write(answer)

    with ScriptedServer(serve) as server, pytest.raises(NoReply, match=error):
        fetch_stats(server.address, 5)


def test_stats_timeout_limits_the_total_time():
    def serve(file: io.BufferedRWPair) -> None:
        while file.write(b"x"):
            time.sleep(0.05)

    began = time.monotonic()
    with ScriptedServer(serve) as server:
        with pytest.raises(NoReply, match="timed out"):
            fetch_stats(server.address, 0.3)
        assert time.monotonic() - began < 5


def test_stats_contain_no_control_characters():
    stats = b"---\ncurrent-jobs-ready: 1\nrole: \x1b[31mleader\n"

    def serve(file: io.BufferedRWPair) -> None:
        file.readline()
        file.write(b"OK %d\r\n%b\r\n" % (len(stats), stats))

    with ScriptedServer(serve) as server:
        assert fetch_stats(server.address, 5) == {"current-jobs-ready": "1", "role": "?[31mleader"}


@pytest.mark.parametrize(
    ("worked", "good"),
    [({b"a": 1, b"b": 1}, True), ({b"a": 1}, False), ({b"a": 2, b"b": 1}, False)],
)
def test_demo_fails_if_jobs_are_lost_or_duplicated(worked, good):
    demo = Demo(Console(file=io.StringIO()))
    demo._load = Workload([], 0, 0)
    demo._load.acknowledged = {b"a": 1.0, b"b": 2.0}
    demo._load.completed.update(worked)
    assert demo._print_result() is good


def test_longest_gap_includes_both_ends():
    load = Workload([], 0, 0)
    load.acknowledged = {b"a": 10.0, b"b": 10.5, b"c": 20.0}
    assert load.longest_gap_s(9.8, 12.0) == 1.5
    assert load.longest_gap_s(9.0, 10.6) == 1.0
    assert load.longest_gap_s(11.0, 12.0) == 1.0
