"""Record a new corpus: `python -m tests.protocols.fuzzing.record`.

The script runs a cluster of three nodes, and stores a few examples of each kind and size of their
messages and files.
"""

import socket
import threading
from collections import defaultdict
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any, cast

import msgspec
from twisted.internet import reactor as _reactor
from twisted.internet.threads import blockingCallFromThread

from raftd.client import Successor
from raftd.client.blocking import Client
from raftd.client.core.core import Core
from raftd.lab.chaos.proxy import ProxyLink
from raftd.lab.chaos.python_clients import RecordedCore
from raftd.lab.chaos.run import ProxiedCluster
from raftd.lab.sim.environment.disk import MemoryFileSystem
from raftd.raft.messages import Configuration, EntryKind
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.snapshot.write import dump
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.log import SegmentedLog
from raftd.server.storage.segment_format import ID_BYTES
from raftd.server.storage.snapshots import Meta, encode
from raftd.testing.local_cluster import wait_for
from tests.protocols.fuzzing.mutate import CORPUS

reactor = cast(Any, _reactor)
_EXAMPLES_PER_KIND = 3
_MAX_BYTES = 6_000
#: Index of a log entry at which the queue is still small.
_EARLY_INDEX = 40


class _Examples:
    """Examples by kind of input."""

    def __init__(self) -> None:
        self.by_name: dict[str, dict[tuple[int, int], list[bytes]]] = defaultdict(
            lambda: defaultdict(list)
        )

    def add(self, name: str, data: bytes, kind: int = 0) -> None:
        group = self.by_name[name][kind, len(data).bit_length()]
        if 0 < len(data) <= _MAX_BYTES and len(group) < _EXAMPLES_PER_KIND and data not in group:
            group.append(bytes(data))

    def all(self) -> dict[str, list[bytes]]:
        return {
            name: [data for group in kinds.values() for data in group]
            for name, kinds in sorted(self.by_name.items())
        }


def _kind(body: bytes) -> int:
    """Return the tag of a message, which is the first item of its array."""
    return body[1] if len(body) > 1 else 0


class _Core(RecordedCore):
    examples: _Examples

    def output(self) -> bytes:
        data = Core.output(self)
        self._sent_frames.feed(data)
        while (body := self._sent_frames.next_frame()) is not None:
            self.examples.add(
                "client",
                body,
                body[-1] if body.startswith(b"raftd") else _kind(body) + 256 * self._what(body),
            )
        return data

    def _what(self, body: bytes) -> int:
        """Return the tag of the operation in a request, or 0."""
        fields = msgspec.msgpack.decode(body)
        return int(fields[4][0]) if fields[0] == 20 else 0

    def received(self, data: bytes, now_s: float) -> bool:
        self._received_frames.feed(data)
        while (body := self._received_frames.next_frame()) is not None:
            fields = None if body.startswith(b"raftd") else msgspec.msgpack.decode(body)
            self.examples.add("answer", body, 0 if fields is None else int(fields[-1][0]))
        return Core.received(self, data, now_s)


class _Client(Client):
    core_type = _Core


_COMMANDS = (
    b"use mail\r\nput 5 0 60 5\r\nhello\r\nput 1 2 3 0\r\n\r\nwatch mail\r\n"
    b"reserve-with-timeout 0\r\nstats\r\n",
    b"reserve-job 1\r\nrelease 1 7 0\r\nreserve\r\ntouch 1\r\nbury 1 3\r\nkick 10\r\n"
    b"kick-job 1\r\npeek 1\r\npeek-ready\r\n",
    b"peek-delayed\r\npeek-buried\r\npause-tube mail 0\r\nstats-job 1\r\nstats-tube mail\r\n"
    b"list-tubes\r\nlist-tube-used\r\n",
    b"list-tubes-watched\r\nignore default\r\ndelete 1\r\nnonsense\r\nput 0 0 0 70000\r\n"
    + b"x" * 300
    + b"\r\nquit\r\n",
)


def _control_jobs(client: _Client) -> None:
    """Use headers, time limits, cancels, waits and searches. Leave a cancelled job reserved."""
    client.put_many("control", ["a", "b", "c"], headers={"tenant": "17"}, time_limit=600)
    jobs = client.jobs("control", prefetch=3, concurrency=3)
    dead, done, cancelled = (jobs.get(10) for _ in range(3))
    dead.dead_letter("it broke", traceback="line 1")
    done.delete("done")
    client.wait(dead.id)
    client.wait(done.id)
    cancelled.report_progress(0.5, "half")
    client.cancel(cancelled.id)
    found = client.find("control", state="dead", body="A", error="broke", headers={"tenant": "1"})
    client.replay_jobs(found, to="again")
    client.kick("mail", 1, "delayed")
    wait_for(lambda: client.peek(cancelled.id).progress, 10, "the progress")
    client.detach()


def _use_workflows(client: _Client) -> None:
    """Use groups, a parent, successors and replacing. Leave a held group and waiting jobs."""
    client.set_policy("flow", {"ordered": True, "on_dead": "hold", "retain_s": 60})
    with client.parent("parents", "parent") as parent:
        parent.put_many("flow", ["a", "b", "c"], group="order")
    client.reserve("flow", timeout=10).delete("done", put=[Successor("flow", "d", group="order")])
    client.reserve("flow", timeout=10).bury()
    client.groups("flow")
    list(client.child_results(parent.id))
    client.put_unique("latest", "old", "key", replace=True, max_delay=60)
    client.reserve("latest", timeout=10)
    client.put_unique("latest", "new", "key", replace=True)
    client.peek(tube="latest", unique="key")


def _work(cluster: ProxiedCluster, examples: _Examples) -> None:
    url = "raftd://" + ",".join(
        f"127.0.0.1:{cluster.address(node, 'client')[1]}" for node in cluster.nodes
    )
    with _Client(url) as client:
        for number in range(120):
            client.put_many(
                "mail",
                [b"job %d" % number + b"." * (number * 7 % 300)] * (number % 4 + 1),
                key=f"key {number}",
                delay=number % 3,
            )
        for number in range(30):
            job = client.reserve("mail", "other", timeout=1)
            assert job is not None
            job.touch()
            (job.delete, job.release, lambda job=job: job.fail("it broke", 1), job.bury)[
                number % 4
            ]()
        for taken, job in enumerate(client.jobs("mail", prefetch=8)):
            job.delete()
            if taken == 40:
                break
        client.kick("mail", 3)
        client.pause("mail", 0)
        client.stats("mail")
        client.peek_next("mail")
        list(client.tubes())
        policy = {
            "max_attempts": 2,
            "backoff": [1, 5],
            "dead_letter": "dead",
            "max_jobs": 5,
            "rate": 9,
            "retain_s": 60,
        }
        client.set_policies({"policy": policy, "other": None})
        client.put_unique("policy", "only", "kind", until="reserved", unique_for=60)
        unique_job = client.reserve("policy", timeout=1)
        if unique_job is not None:
            unique_job.delete("done")
            client.result(unique_job.id)
        client.policy("policy")
        list(client.policies())
        client.replay(
            client.count_dead("mail", error="broke", source_tube="mail", newer=60)[1],
            "move",
            "again",
        )
        client.set_schedule(
            "beat", {"tube": "beats", "body": "beat", "every_s": 0.5, "catch_up": "one"}
        )
        client.set_schedule(
            "daily", {"tube": "beats", "cron": "30 6 * * 1-5", "zone": "Europe/Berlin"}
        )
        client.pause_schedule("daily")
        client.run_schedule("beat")
        list(client.schedules())
        client.reserve("none", timeout=0.1)
        _use_workflows(client)
        _control_jobs(client)
    for commands in _COMMANDS:
        examples.add("line", commands)
        with socket.create_connection(cluster.line_address(1), timeout=10) as connection:
            connection.sendall(commands)
            connection.shutdown(socket.SHUT_WR)
            while connection.recv(4096):
                pass


def _keep_files(directory: Path, examples: _Examples) -> None:
    """Store examples of log segments, entries, snapshots and votes."""
    machine = StateMachine()
    fs = RealFileSystem()
    segments = SegmentedLog(fs, str(directory / "log"), bytes)
    entries = list(segments.read_recovered(segments.recover()))
    for entry in entries:
        data = entry.data if entry.kind is EntryKind.BATCH else b""
        machine.apply(entry.index, entry.time_ms, data)
        examples.add("entry", data, _kind(data))
        if entry.index in (_EARLY_INDEX, len(entries) // 2, len(entries)):
            for piece in dump(machine, 1_000):
                examples.add("piece", piece, _kind(piece))
        if entry.index == _EARLY_INDEX:
            meta = Meta(
                "local",
                Configuration(bytes(16), (1, 2, 3)),
                machine.applied_index,
                1,
                machine.now_ms,
            )
            examples.by_name["snapshot"][0, 0].append(b"".join(encode(meta, dump(machine, 1_000))))
    log = MemoryFileSystem()
    log.make_directory("log")
    small = SegmentedLog(log, "log", lambda: b"i" * ID_BYTES)
    small.recover()
    for start in range(0, _EARLY_INDEX, 4):
        small.prepare(entries[start : start + 4])()
    (name,) = log.names("log")
    examples.by_name["log"][0, 0].append(log.read(f"log/{name}"))
    examples.by_name["vote"][0, 0].append((directory / "vote.a").read_bytes())


def main() -> None:
    """Run the cluster and write the corpus."""
    examples = _Examples()
    _Core.examples = examples
    forward = ProxyLink.forward

    def record_and_forward(link: ProxyLink, to: Any, data: bytes) -> None:
        body = data[4:]
        examples.add("peer", body, 0 if body.startswith(b"raftd") else _kind(body))
        forward(link, to, data)

    ProxyLink.forward = record_and_forward
    thread = threading.Thread(
        target=reactor.run, kwargs={"installSignalHandlers": False}, daemon=True
    )
    thread.start()
    with TemporaryDirectory() as directory:
        cluster = blockingCallFromThread(reactor, ProxiedCluster, Path(directory), 3, Random(1))
        config = Path(directory) / "cluster.yaml"
        config.write_text(config.read_text() + "snapshot_log_bytes: 1048576\n")
        cluster.__enter__()
        try:
            wait_for(cluster.find_leader, 20, "a leader")
            _work(cluster, examples)
            cluster.kill(cluster.leader())
            wait_for(cluster.find_leader, 20, "a leader")
            leader = cluster.leader()
            for local in list(cluster.running.values()):
                local.stop()
        finally:
            blockingCallFromThread(reactor, cluster.proxy.close)
            for local in cluster.running.values():
                local.process.kill()
                local.process.wait()
        _keep_files(Path(directory) / "data" / str(leader), examples)
    reactor.callFromThread(reactor.stop)
    thread.join(10)
    CORPUS.write_bytes(msgspec.json.encode(examples.all()))
    print({name: (len(group), sum(map(len, group))) for name, group in examples.all().items()})


if __name__ == "__main__":
    main()
