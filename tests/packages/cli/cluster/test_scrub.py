"""`raftd scrub` with stubs of members that are old, stuck or behind other addresses."""

import json
from contextlib import nullcontext
from itertools import chain, repeat
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from raftd.cli.cluster import scrub
from raftd.cli.support.cluster_options import ClusterClient
from raftd.common.errors import NodeUnreachable, NoReply
from raftd.protocol.wire import client as w
from raftd.raft.messages import Configuration, MemberAddress
from tests.packages.server.backups.harness import invoke

CLEAN = w.ScrubStatus(False, 5_000, 5_000, 0, 0, 0, 0, [])
RUNNING = replace(CLEAN, is_running=True, read_bytes=100)
ADDRESSES = {node: MemberAddress(f"host{node}", 2, 1) for node in (1, 2, 3)}
MEMBERS = w.Members("t", 1, True, Configuration(b"ours", (1, 2), (), (3,), ADDRESSES), 0, 0)


class Member:
    """A node that gives `replies` to scrub requests, and then repeats the last one."""

    def __init__(
        self, node: int, *replies: object, cluster_id: bytes = b"ours", version: str = "0.8.0"
    ) -> None:
        self.starts = 0
        fields = dict.fromkeys(w.Status.__struct_fields__)
        self._status = w.Status(
            **fields | {"node": node, "cluster_id": cluster_id, "version": version}
        )
        self._replies = chain(replies, repeat(replies[-1]))

    def send_request(self, request: w.Request) -> w.Answer:
        if not isinstance(request, w.ScrubRequest):
            is_status = isinstance(request, w.StatusRequest)
            return w.Answer(request.id, 0, self._status if is_status else MEMBERS)
        self.starts += request.should_start
        if isinstance(reply := next(self._replies), Exception):
            raise reply
        return w.Answer(request.id, 0, reply)


@pytest.fixture
def hosts(monkeypatch):
    """Return the reachable nodes by host name."""
    hosts = {f"host{node}": Member(node, RUNNING, CLEAN) for node in ADDRESSES}
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)
    clock.sleep = lambda seconds: setattr(clock, "now_s", clock.now_s + seconds)

    def connect_to(cluster, address):
        if address[0] not in hosts:
            raise NodeUnreachable("connection refused")
        return nullcontext(hosts[address[0]])

    monkeypatch.setattr(scrub, "time", clock)
    monkeypatch.setattr(ClusterClient, "connect_to", connect_to)
    monkeypatch.setattr(ClusterClient, "connect", lambda self: connect_to(self, self.addresses[0]))
    return hosts


def run(*options: str, url: str = "host1:1"):
    return invoke("scrub", "--url", f"raftd://{url}", *options)


def test_all_members_are_started_once_and_reported(hosts):
    result = run()
    assert (result.exit_code, result.stderr) == (0, "")
    rows = [line.split() for line in result.stdout.splitlines()[1:]]
    assert rows == [[str(node), "5.0", "kB", "0", "0", "0", "–"] for node in ADDRESSES]
    assert [member.starts for member in hosts.values()] == [1, 1, 1]


@pytest.mark.parametrize(
    ("member", "error"),
    [
        (None, "host2:1: connection refused"),
        (Member(2, CLEAN, version="0.7.0"), "upgrade every node to 0.8.0 first"),
        (Member(2, RUNNING, NoReply("timed out")), "timed out"),
        (Member(2, RUNNING), "no progress for 60 s"),
        (Member(2, CLEAN, cluster_id=b"theirs"), "add its address to --url"),
    ],
)
def test_member_that_cannot_be_checked_does_not_hide_the_others(hosts, member, error):
    del hosts["host2"]
    hosts.update({"host2": member} if member else {})
    result = run("--json")
    first, second, third = json.loads(result.stdout)
    assert (result.exit_code, error in second["error"]) == (1, True)
    assert result.stderr == f"raftd: node 2 was not checked: {second['error']}\n"
    assert first["result"]["read_bytes"] == third["result"]["read_bytes"] == 5_000


def test_scrub_that_makes_progress_can_exceed_the_timeout(hosts):
    steps = [replace(RUNNING, read_bytes=size) for size in range(100)]
    hosts["host2"] = Member(2, *steps, CLEAN)
    assert run("--timeout", "1").exit_code == 0


VACUUMED = replace(CLEAN, vacuum=w.VacuumStatus(False, 0, []))


def test_vacuum_is_awaited_even_if_other_members_have_long_finished(hosts):
    steps = [replace(CLEAN, vacuum=w.VacuumStatus(True, count, [])) for count in range(50)]
    hosts.update(host1=Member(1, VACUUMED), host2=Member(2, *steps, VACUUMED))
    hosts.update(host3=Member(3, VACUUMED))
    result = run("--vacuum", "--timeout", "1")
    assert (result.exit_code, result.stderr) == (0, "")
    assert [line.split()[-1] for line in result.stdout.splitlines()[1:]] == ["complete"] * 3


@pytest.mark.parametrize(
    ("replies", "problem"),
    [
        ((CLEAN,), "upgrade the node"),
        ((VACUUMED, replace(CLEAN, vacuum=w.VacuumStatus(False, 0, ["new files"]))), "new files"),
    ],
)
def test_incomplete_vacuum_fails_the_command(hosts, replies, problem):
    hosts.update(host1=Member(1, VACUUMED), host2=Member(2, *replies), host3=Member(3, VACUUMED))
    result = run("--vacuum", "--json")
    (line,) = result.stderr.splitlines()
    assert (result.exit_code, "node 2 is incomplete" in line, problem in line) == (1, True, True)
    rows = json.loads(result.stdout)
    assert [len(row["result"]["vacuum_problems"]) for row in rows] == [0, 1, 0]


def test_members_are_reached_through_the_addresses_in_the_url(hosts):
    hosts["tunnel"] = hosts.pop("host2")
    assert run(url="host1:1,tunnel:1").exit_code == 0


def test_remaining_damage_is_reported_with_its_remedy(hosts):
    hosts["host1"] = Member(1, replace(CLEAN, unrepaired_files=1, lost_jobs=5, lost_ids=[4, 5, 9]))
    hosts["host2"] = Member(2, replace(CLEAN, unrepaired_files=1))
    result = run()
    lost, unrepaired, remedy = result.stderr.splitlines()
    assert result.exit_code == 1
    assert lost == "raftd: node 1 found no intact copy of jobs 4-5, 9 and 2 more"
    assert "node 2 could not repair 1 of its files" in unrepaired
    assert "`raftd delete ID`" in remedy


@pytest.mark.parametrize(
    ("replies", "problem"),
    [
        ((RUNNING, NoReply("closed"), replace(CLEAN, state="diverged")), "and is rebuilt"),
        ((NoReply("closed"), replace(CLEAN, state="diverged")), "and is rebuilt"),
        ((replace(CLEAN, state="disputed"),), "no majority agrees"),
        ((replace(CLEAN, state="not compared"),), "could not be compared"),
    ],
)
def test_state_that_does_not_agree_is_reported(hosts, replies, problem):
    hosts["host2"] = Member(2, *replies)
    result = run()
    assert result.exit_code == 1
    (line,) = result.stderr.splitlines()
    assert "the state of node 2" in line
    assert problem in line
