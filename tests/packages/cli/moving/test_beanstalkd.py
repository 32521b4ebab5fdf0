"""`raftd import` from a real beanstalkd. $MOVED_JOBS is the number of jobs in the test of kills."""

import json
import os
import select
import shutil
import signal
import socket
import subprocess
import time
from collections import defaultdict
from contextlib import closing, contextmanager, suppress
from random import Random

import pytest

from raftd.cli.moving.beanstalkd import Beanstalkd
from raftd.cli.moving.checkpoint import Checkpoint
from raftd.client import Client
from raftd.client.calls.rights import ReadRights
from raftd.common.limits import DEFAULT_JOB_BYTES
from raftd.lab.secure_cluster import CLIENT_USER, SecureCluster
from raftd.testing.local_cluster import free_ports, wait_for
from tests.packages.cli.harness import RAFTD, run
from tests.packages.cli.moving.harness import bodies, failing

pytestmark = [
    pytest.mark.extended,
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("beanstalkd") is None, reason="beanstalkd is not installed"),
]

JOBS = int(os.environ.get("MOVED_JOBS", "3000"))
DAY_S = 86_400
#: The number of jobs that an interrupted import adds to beanstalkd.
MARKERS = 1


class Source:
    """A beanstalkd on loopback, and a connection to it."""

    def __init__(self):
        (self.port,) = free_ports(1)
        self.url = f"beanstalkd://127.0.0.1:{self.port}"
        self.process = None

    def start(self, *options):
        self.stop()
        address = ["-l", "127.0.0.1", "-p", str(self.port)]
        self.process = subprocess.Popen(["beanstalkd", *address, *map(str, options)])
        self.socket = wait_for(self._connect, 60)
        self.replies = self.socket.makefile("rb")

    def _connect(self):
        with suppress(ConnectionRefusedError):
            return socket.create_connection(("127.0.0.1", self.port), timeout=60)

    def stop(self):
        if self.process is not None:
            self.replies.close()
            self.socket.close()
            self.process.kill()
            self.process.wait()

    def send(self, command):
        self.socket.sendall(command + b"\r\n")
        words = self.replies.readline().split()
        if words[0] in (b"RESERVED", b"OK"):
            words.append(self.replies.read(int(words[-1]) + 2))
        return words

    def put(self, body, state="ready", tube="mail", priority=5, ttr=60, delay=DAY_S):
        self.send(b"use %b" % tube.encode())
        delay *= state == "delayed"
        id = self.send(b"put %d %d %d %d\r\n%b" % (priority, delay, ttr, len(body), body))[1]
        if state in ("buried", "reserved"):
            assert self.send(b"reserve-job %b" % id)[0] == b"RESERVED"
        if state == "buried":
            assert self.send(b"bury %b %d" % (id, priority)) == [b"BURIED"]
        return int(id)

    def count(self):
        fields = dict(line.split(b": ", 1) for line in self.send(b"stats")[-1].splitlines()[1:-1])
        states = (b"ready", b"reserved", b"delayed", b"buried")
        return sum(int(fields[b"current-jobs-" + state]) for state in states)


@pytest.fixture
def source():
    source = Source()
    source.start()
    yield source
    source.stop()


def describe(queue, tube="mail"):
    return sorted((job.body, job.state) for job in queue.find(tube))


def import_without_deleting(raftd, source):
    with failing(Beanstalkd, "delete", bool):
        raftd(f"import {source.url}", 1)


def test_a_dry_run_counts_the_jobs_and_a_reserved_job_stays(raftd, queue, source):
    for state in ("ready", "delayed", "buried", "reserved"):
        id = source.put(state.encode(), state)
    preview = raftd(f"import {source.url} --dry-run").stderr
    assert "would import 3 jobs (1 ready, 1 delayed, 1 buried)" in preview
    assert "1 job: reserved by a worker" in preview
    assert (source.count(), [stats.tube for stats in queue.tubes()]) == (4, ["default"])
    assert "still has 1 job (1 reserved" in raftd(f"import {source.url}", 1).stderr
    source.send(b"release %d 5 0" % id)
    raftd(f"import {source.url}")
    assert describe(queue) == [
        (b"buried", "buried"),
        (b"delayed", "delayed"),
        (b"ready", "ready"),
        (b"reserved", "ready"),
    ]
    assert (source.count(), [stats.tube for stats in queue.tubes()]) == (0, ["default", "mail"])


def test_earlier_checkpoints_can_be_hidden_from_the_user(raftd, source, monkeypatch):
    monkeypatch.setattr(ReadRights, "find_gap", lambda rights, prefix: f"no right on {prefix}")
    assert "duplicated: no right on import;beanstalkd;" in raftd(f"import {source.url}").stderr


def test_a_paused_tube_keeps_its_pause_and_its_order(raftd, queue, source):
    for number in range(9):
        source.put(b"%d" % number, priority=2 - number % 3)
    source.send(b"pause-tube mail 3600")
    assert "'mail' is paused" in raftd(f"import {source.url}").stderr
    assert b"".join(bodies(queue, "mail")) == b"258147036"
    assert queue.stats("mail").pause_left > 3000


def test_jobs_with_distant_ids_are_found(raftd, queue, source, monkeypatch):
    monkeypatch.setattr("raftd.cli.moving.beanstalkd_import._PROBED_IDS", 2)
    for number in range(4):
        source.put(b"%d" % number, ("delayed", "buried")[number % 2], delay=DAY_S - 100 * number)
        for _ in range(5):
            source.send(b"delete %d" % source.put(b"done"))
    raftd(f"import {source.url}")
    assert sorted(bodies(queue, "mail")) == [b"0", b"1", b"2", b"3"]


@pytest.mark.parametrize("state", ["ready", "delayed", "buried"])
@pytest.mark.parametrize("restarts", [False, True])
def test_a_stored_job_is_not_moved_again_even_if_it_is_done(
    raftd, queue, source, tmp_path, state, restarts
):
    source.start("-b", tmp_path)
    source.put(b"job", state)
    import_without_deleting(raftd, source)
    assert (source.count(), queue.clear("mail", state)) == (1 + MARKERS, 1)
    if restarts:
        source.start("-b", tmp_path)
    source.put(b"job")
    assert "imported 1 job" in raftd(f"import {source.url}").stderr
    assert (source.count(), describe(queue)) == (0, [(b"job", "ready")])


def test_an_equal_job_with_a_reused_id_is_moved(raftd, queue, source):
    id = source.put(b"job")
    import_without_deleting(raftd, source)
    source.start()
    assert source.put(b"job") == id
    raftd(f"import {source.url}")
    assert bodies(queue, "mail") == [b"job", b"job"]


@pytest.fixture
def namesake(source, monkeypatch):
    """Another beanstalkd. The import sees the address of `source` for both, as on two machines."""
    other = Source()
    other.start()
    address = f"127.0.0.1:{source.port}"
    monkeypatch.setattr("raftd.cli.moving.beanstalkd.format_address", lambda *_: address)
    yield other
    other.stop()


def test_servers_with_the_same_address_keep_their_own_checkpoints(raftd, queue, source, namesake):
    source.put(b"first")
    namesake.put(b"second")
    import_without_deleting(raftd, source)
    warnings = raftd(f"import {namesake.url}").stderr
    raftd(f"import {source.url}")
    assert bodies(queue, "mail") == [b"first", b"second"]
    assert "checkpoint for another process" in warnings
    assert [stats.tube for stats in queue.tubes()] == ["default", "mail"]


def test_an_equal_job_of_another_server_is_moved(raftd, queue, source, namesake, tmp_path):
    source.put(b"job")
    import_without_deleting(raftd, source)
    namesake.start("-b", tmp_path)
    namesake.put(b"job")
    namesake.start("-b", tmp_path)
    assert "imported 1 job" in raftd(f"import {namesake.url}").stderr
    assert "imported 0 jobs" in raftd(f"import {source.url}").stderr
    assert bodies(queue, "mail") == [b"job", b"job"]


def test_an_equal_job_in_a_new_binlog_is_moved(raftd, queue, source, tmp_path):
    id = source.put(b"job")
    import_without_deleting(raftd, source)
    source.start("-b", tmp_path)
    assert source.put(b"job") == id
    source.start("-b", tmp_path)
    raftd(f"import {source.url}")
    assert bodies(queue, "mail") == [b"job", b"job"]


def test_a_draining_server_is_imported_without_a_marker(raftd, queue, source):
    source.put(b"job")
    source.process.send_signal(signal.SIGUSR1)
    wait_for(lambda: b"draining: true" in source.send(b"stats")[-1], 60)
    import_without_deleting(raftd, source)
    assert "beanstalkd is draining" in raftd(f"import {source.url}").stderr
    assert (source.count(), bodies(queue, "mail")) == (0, [b"job"])


def test_a_checkpoint_for_the_address_alone_is_continued(raftd, queue, source):
    """Released versions name the tube after the address, and their note has no host."""
    source.put(b"job")
    import_without_deleting(raftd, source)
    (tube,) = (stats.tube for stats in queue.tubes() if stats.tube.startswith("import;"))
    job = queue.reserve(tube)
    note = json.loads(job.body)
    queue.put(tube.rpartition(";")[0], json.dumps({"server": note["server"], "jobs": note["jobs"]}))
    job.delete()
    raftd(f"import {source.url}")
    assert (source.count(), bodies(queue, "mail")) == (0, [b"job"])
    assert [stats.tube for stats in queue.tubes()] == ["default", "mail"]


@pytest.mark.parametrize("size_bytes", [65_535, 65_536])
def test_a_limit_above_that_of_the_line_protocol_is_reported(raftd, source, size_bytes):
    source.start("-z", size_bytes)
    warnings = raftd(f"import {source.url} --dry-run").stderr
    assert ("more than 65,535 bytes from beanstalkd clients" in warnings) == (size_bytes > 65_535)


def test_a_stored_job_that_a_worker_takes_and_releases_is_not_moved_again(raftd, queue, source):
    id = source.put(b"job", "buried")
    with failing(Checkpoint, "store", lambda *_: not source.send(b"reserve-job %d" % id)):
        assert f"took job {id}, which may run twice" in raftd(f"import {source.url}", 1).stderr
    source.send(b"release %d 5 0" % id)
    raftd(f"import {source.url}")
    assert (source.count(), describe(queue)) == (0, [(b"job", "buried")])


def test_a_job_that_is_too_large_stops_the_import_and_stays(raftd, queue, source):
    source.start("-z", 2 * DEFAULT_JOB_BYTES)
    expected = [b"small", b"x" * DEFAULT_JOB_BYTES, b"next"]
    for body in expected:
        source.put(body)
    id = source.put(b"x" * (DEFAULT_JOB_BYTES + 1))
    assert f"job {id} in tube 'mail'" in raftd(f"import {source.url}", 1).stderr
    assert (source.count(), bodies(queue, "mail")) == (1, expected)


@pytest.mark.parametrize("state", ["ready", "buried"])
def test_a_full_tube_loses_no_job_and_keeps_the_order(raftd, queue, source, state):
    queue.set_policy("mail", {"max_jobs": 5})
    for number in range(8):
        source.put(b"%d" % number, state)
    with failing(Checkpoint, "_wait_for_room", bool):
        raftd(f"import {source.url}", 1)
    assert source.count() == 3 + MARKERS
    queue.set_policy("mail", None)
    raftd(f"import {source.url}")
    assert b"".join(bodies(queue, "mail")) == b"01234567"


def test_a_busy_producer_does_not_keep_the_import_from_ending(raftd, source):
    source.put(b"first")
    with failing(Checkpoint, "store", lambda *_: not source.put(b"next")):
        assert "0 reserved by workers, 1 new" in raftd(f"import {source.url}", 1).stderr


def test_unusable_sources_are_reported(raftd, cluster, source):
    port = cluster.line_address(1)[1]
    assert "belongs to the target" in raftd(f"import beanstalkd://127.0.0.1:{port}", 1).stderr
    assert "must be beanstalkd://" in raftd("import - --follow", 2).stderr
    source.stop()
    assert f"beanstalkd at 127.0.0.1:{source.port}: " in raftd(f"import {source.url}", 1).stderr


@contextmanager
def importing(*arguments):
    with subprocess.Popen(
        [*RAFTD, "import", *arguments], stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.load
@pytest.mark.parametrize("status", [128 + signal.SIGTERM, 1])
def test_following_ends_with_a_signal_or_the_loss_of_the_source(raftd, queue, source, status):
    id = source.put(b"comes back", "reserved")
    with importing(source.url, "--follow") as process:
        source.put(b"first", tube="new")
        wait_for(lambda: source.count() == 1, 60)
        source.send(b"release %d 5 0" % id)
        source.put(b"second", "buried", tube="new")
        wait_for(lambda: source.count() == 0, 60)
        source.stop() if status == 1 else process.terminate()
        assert "imported 3 jobs" in process.communicate(timeout=60)[1]
    assert process.returncode == status
    assert describe(queue) == [(b"comes back", "ready")]
    assert describe(queue, "new") == [(b"first", "ready"), (b"second", "buried")]
    assert any(stats.tube.startswith("import;") for stats in queue.tubes()) == (status == 1)


@pytest.mark.load
def test_a_signal_between_a_command_and_its_reply_leaves_no_checkpoint(raftd, queue, source):
    source.put(b"first")
    with importing(source.url, "--follow") as process:
        wait_for(lambda: source.count() == 0, 60)
        time.sleep(0.5)  # until the batch has ended
        source.process.send_signal(signal.SIGSTOP)
        time.sleep(1)  # until the import polls again
        process.terminate()
        time.sleep(0.2)
        source.process.send_signal(signal.SIGCONT)
        assert process.wait(60) == 128 + signal.SIGTERM
    assert [stats.tube for stats in queue.tubes() if stats.tube.startswith("import;")] == []


class Relay:
    """A relay to beanstalkd that stalls a connection at a chosen command."""

    def __init__(self, port):
        self._port = port
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._listener.settimeout(60)
        self.url = f"beanstalkd://127.0.0.1:{self._listener.getsockname()[1]}"

    def close(self):
        self._listener.close()

    @contextmanager
    def forward(self, command=b"", count=0):
        """Forward one connection, and wait for its end or for `count` such commands."""
        client, _ = self._listener.accept()
        with client, socket.create_connection(("127.0.0.1", self._port)) as server:
            for connection in (client, server):
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while True:
                readable = select.select([client, server], [], [], 60)[0][0]
                if not (data := readable.recv(1 << 16)):
                    assert not command, "the import has ended early"
                    break
                if command and readable is client and (count := count - data.count(command)) <= 0:
                    break
                (server if readable is client else client).sendall(data)
            yield


def fill(source, count):
    """Put random jobs. Return their fields by body, and the time of each delay's end."""
    random, jobs, due = Random(1), {}, {}
    for number in range(count):
        body = b"%d\r\n%b" % (number, random.randbytes(random.choice((0, 20, 20, 600))))
        state, tube = random.choice(("ready", "delayed", "buried")), f"shop.{random.randrange(5)}"
        priority, ttr = random.choice((0, 1024, 2**32 - 1)), random.choice((1, 60, 3600))
        delay, start_s = random.randrange(DAY_S, 9 * DAY_S), time.time()
        source.put(body, state, tube, priority, ttr, delay)
        jobs[body], due[body] = (state, tube, priority, ttr), start_s + delay
    return jobs, due


@pytest.mark.load
def test_each_job_arrives_once_and_equal_although_the_import_is_killed(source, tmp_path):
    expected, due = fill(source, JOBS)
    held = source.put(b"held", "reserved", "shop.0", ttr=DAY_S)
    expected[b"held"] = ("ready", "shop.0", 5, DAY_S)
    with SecureCluster(tmp_path, 3) as cluster, closing(Relay(source.port)) as relay:
        cluster.leader()
        url, reader = add_users(cluster, tmp_path)
        start_s = time.time()
        # The kills fall between the storing and the deletion of a batch, and before its storing.
        for command, count in [
            (b"delete ", JOBS // 4),
            (b"peek ", JOBS // 8),
            (b"delete ", JOBS // 4),
        ]:
            with importing(relay.url, "--url", url) as process, relay.forward(command, count):
                process.kill()
            assert 1 < source.count() < JOBS
        source.send(b"release %d 5 0" % held)
        with importing(relay.url, "--url", url) as process, relay.forward():
            errors = process.communicate(timeout=60)[1]
        assert (process.returncode, source.count()) == (0, 0), errors
        print(f"moved {JOBS:,} jobs in {time.time() - start_s:.1f} s")
        found, orders = {}, defaultdict(list)
        with Client(url) as queue:
            assert "import;" not in "".join(stats.tube for stats in queue.tubes())
            for job in (job for number in range(5) for job in queue.find(f"shop.{number}")):
                assert job.body not in found
                found[job.body] = (job.state, job.tube, job.priority, job.ttr)
                if job.state == "delayed":
                    assert -2 < time.time() + job.left - due[job.body] < 30
                elif job.body != b"held":
                    orders[found[job.body][:3]].append(int(job.body.split()[0]))
        assert found == expected
        assert all(numbers == sorted(numbers) for numbers in orders.values())
        assert run("export", "--url", reader).stdout.count("\n") == len(expected)


def add_users(cluster, directory):
    """Return the URLs of a user with the least rights for an import, and of one for an export."""
    host, port = cluster.address(1, "client")
    tls = cluster.tls
    base = f"raftds://{host}:{port}?ca={tls.ca}&certificate={tls.certificate}&key={tls.key}"
    root = f"{base}&token={directory}/root"
    for *command, url in [
        ("init", "root", "--out", directory / "root", base),
        ("user", "add", CLIENT_USER, root),
        ("grant", CLIENT_USER, "put,read", "shop.*", root),
        ("grant", CLIENT_USER, "put,work,read", "import;*", root),
        ("user", "add", "reader", root),
        ("grant", "reader", "read", "shop.*", root),
        ("token", "create", "reader", "test", "--out", directory / "reader", root),
    ]:
        result = run(*command, "--url", url)
        assert result.returncode == 0, result.stderr
    return base, f"{base}&token={directory}/reader"


def test_tube_with_the_prefix_of_checkpoints_is_moved_like_any_other(raftd, queue, source):
    source.put(b"row", tube="import;users")
    raftd(f"import {source.url}")
    assert source.count() == 0
    raftd("export --out jobs.jsonl")
    raftd("import jobs.jsonl")
    assert bodies(queue, "import;users") == [b"row", b"row"]
    assert len(raftd("export").stdout.splitlines()) == 2  # the checkpoint is omitted
