"""The remedies for floods, full tubes, evicted results, unknown outcomes and missed schedules."""

import os
import signal
import time
from contextlib import suppress

import pytest

from raftd.client import Client, RaftdError
from raftd.client.errors import OverQuota, TubeFull
from raftd.testing.local_cluster import wait_for
from tests.documents.remedies.guide_reader import WAIT_S, Terminal, find_file, has_text, start_site
from tests.documents.remedies.guide_reader import queue as queue
from tests.documents.remedies.guide_reader import site as site
from tests.documents.remedies.guide_reader import terminal as terminal

pytestmark = [pytest.mark.load, pytest.mark.long]


def test_quota_slows_only_the_application_that_floods(terminal, queue):
    url = terminal.add_user("raftd user add mailer --role producer --tubes mail --out mailer")
    with Client(url) as mailer:
        mailer.put_many("mail", ["unlimited"] * 1_000)
        mailer.put_many("mail", ["unlimited"] * 1_000)
        terminal.follow("users", "raftd user quota")
        accepted, start = 0, time.monotonic()
        while time.monotonic() < start + 3:
            with suppress(OverQuota):
                accepted += len(mailer.put_many("mail", ["limited"] * 100))
        elapsed_s = time.monotonic() - start
    burst = 5 * 100
    assert burst < accepted <= burst + 100 * (elapsed_s + 1)
    assert len(queue.put_many("mail", ["of another user"] * 1_000)) == 1_000


@pytest.mark.parametrize(
    "remedy",
    ["raftd work --tube mail --exec cat --burst", "raftd tube set mail max_jobs=2"],
)
def test_full_tube_accepts_puts_again(terminal, queue, remedy):
    terminal.follow("troubleshooting", "raftd tube set mail max_jobs")
    terminal.follow("troubleshooting", "raftd put mail eve")
    assert "is full" in terminal.follow("troubleshooting", "raftd put mail joe", status=1)
    assert has_text("troubleshooting", "`TubeFull` | run more workers, or raise the limits")
    terminal.run(remedy)
    id = int(terminal.follow("troubleshooting", "raftd put mail joe"))
    assert queue.peek(id).state == "ready"


def test_backlog_limit_spares_other_tubes_and_keeps_the_crash_policy(terminal, queue):
    terminal.follow("celery", "raftd tube set", {"celery": "shop"})
    terminal.follow("frameworks", "raftd tube set")
    queue.put_many("shop", ["a", "b"])
    with pytest.raises(TubeFull):
        queue.put("shop", "c")
    assert len(queue.put_many("mail", ["a", "b", "c"])) == 3
    policy = queue.policy("shop").policy
    assert (policy.max_attempts, policy.dead_letter) == (5, "shop.dead")


def test_results_stay_if_they_are_smaller_or_the_nodes_have_more_memory(tmp_path):
    def count_evicted(result_bytes):
        ids = client.put_many("reports", ["x"] * 200)
        for _ in ids:
            client.reserve("reports").delete(result=b"x" * result_bytes)
        evicted = [id for id in ids if client.wait(id).result_gone]
        if evicted:
            output = Terminal(tmp_path, cluster.url).run(f"raftd wait {evicted[0]}", status=None)
            assert "the result was evicted" in output
        return len(evicted)

    assert has_text("job-behavior", "return smaller results, or add memory")
    with (
        start_site(tmp_path, 1, max_memory_bytes=1 << 20) as cluster,
        Client(cluster.url) as client,
    ):
        client.set_policy("reports", {"retain_s": 3600})
        assert count_evicted(10_000) > 0
        assert count_evicted(10) == 0
        text = cluster.config.read_text()
        cluster.config.write_text(text.replace(str(1 << 20), str(64 << 20)))
        cluster.running.pop(1).stop()
        cluster.start(1)
        assert count_evicted(10_000) == 0


def test_repeated_put_returns_the_job_of_a_put_whose_outcome_was_unknown(tmp_path):
    put = 'queue.put("mail", json={"to": "ada@example.com"}, key="order-17")'
    assert put in find_file("client", "receipt.py")
    with start_site(tmp_path) as cluster, Client(cluster.url, timeout=2) as client:
        terminal = Terminal(tmp_path, cluster.url)
        client.put("other", "opens the session")
        leader = cluster.leader()
        # The leader stores the put, but cannot commit it.
        followers = [node for node in cluster.nodes if node != leader]
        for node in followers:
            cluster.signal(node, signal.SIGSTOP)
        with pytest.raises(RaftdError):
            client.put("mail", json={"to": "ada@example.com"}, key="order-17")
        for node in followers:
            cluster.signal(node, signal.SIGCONT)
        with Client(cluster.url) as observer:
            (job,) = wait_for(lambda: list(observer.find("mail")), WAIT_S, "the first put")
            # The short timeout is for the outage. A running node can stall for longer.
            terminal.save("client", "receipt.py", {"timeout=2)": "timeout=30)"})
            assert terminal.run("python receipt.py") == f"put job {job.id}\n"
            assert observer.stats("mail").total_jobs == 1


def test_schedule_catches_up_with_one_job_after_an_outage(tmp_path, monkeypatch):
    assert has_text("schedules", "it puts one job for all the times that it has missed")
    with start_site(tmp_path) as cluster:
        terminal = Terminal(tmp_path, cluster.url)
        terminal.run("raftd schedule add plain plain --every 3600 --catch-up none")
        terminal.run("raftd schedule add caught caught --every 3600")
        with Client(cluster.url) as client:
            due = wait_for(lambda: client.schedule("plain").next, WAIT_S)
            wait_for(lambda: client.schedule("caught").next, WAIT_S)
        cluster.close()
        # The nodes return five and a half hours later, according to their clocks.
        terminal.write(
            "sitecustomize.py", "import time\nreal = time.time\ntime.time = lambda: real() + 19_800"
        )
        monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
        for node in cluster.nodes:
            cluster.start(node)
        with Client(cluster.url) as client:
            wait_for(lambda: client.schedule("plain").next != due, WAIT_S)
            wait_for(lambda: client.stats("caught"), WAIT_S)
            assert (client.stats("plain"), client.stats("caught").ready) == (None, 1)
