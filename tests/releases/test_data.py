"""Data directories and backups of released versions open whole, and replies stay the same."""

import json
import re
import shutil
import tarfile
from contextlib import asynccontextmanager

import msgspec
import pytest
import pytest_twisted
import yaml
from click.testing import CliRunner
from twisted.internet import reactor
from twisted.internet.threads import deferToThread

from raftd.cli.main import main
from raftd.client import Client
from raftd.client.brokers.result_store import ResultStore
from raftd.common import exit_signals
from raftd.common.limits import DEFAULT_JOB_BYTES
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.wire import client as w
from raftd.raft.messages import MemberAddress
from raftd.server import config
from raftd.server.backups.restore import restore
from raftd.server.daemon.service import RaftdService
from raftd.server.jobs.model.job import StoredBody
from raftd.server.jobs.snapshot.read import load
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.snapshots import SnapshotReader
from raftd.testing import run_tasks
from raftd.testing.local_cluster import free_ports, wait_for
from tests.releases.fill import CENTURY_S, LARGE_BODY, STORED_VALUES, declare_workflow
from tests.releases.make_data import CLUSTER, OPERATE, PASSPHRASE
from tests.releases.node_requests import Node, read_output, send
from tests.releases.versions import RECORDED, RELEASED, RELEASES, releases_since

#: Values that differ between processes, and texts for people.
EXCLUDED = {
    *("applied_index", "commit_index", "last_index", "log_bytes", "log_first_index", "term"),
    *("applied-index", "commit-index", "gateways", "address", "pid", "hostname", "os", "uptime"),
    *("snapshot_index", "snapshot_bytes", "free_bytes", "uptime_s", "feature_level", "before"),
    *("longest_pause_ms", "longest_work_ms", "rusage-utime", "rusage-stime", "clock_ahead_ms"),
    *("total-connections", "current-connections", "using", "watching"),
    *("current-using", "current-watching", "title", "detail", "incarnation"),
    *("in_per_s", "out_per_s", "disk_limit_bytes"),
}
#: Also excluded for one command: a text; secrets; an estimate.
EXCLUDED_OF = {
    "raftd job": {"what"},
    "raftd log": {"token", "proof", "salt", "digest"},
    # Expired idempotency keys are removed soon after startup. The test of the snapshot finds them.
    "raftd status": {"memory_bytes", "kept_bytes"},
    "GET /v1/stats": {"keys"},
    "line stats": {"id"},  # of the process
}
#: At level 9, a job of a result store becomes a value: it has no delay, its remaining time is its
#: time to live, and its tube is ordered by that time.
EXCLUDED_OF_VALUES = {"delay", "delay_s", "delay_ms", "left_s", "left_ms", "time-left"}
RECORD_TUBE = "results;tasks"
#: Ages and remaining times, in seconds or milliseconds.
GROWING = {
    *("age", "age_s", "age_ms", "ago_ms", "oldest_s", "finished_ms"),
    *("dead_ms", "dead_for", "dead_for_s", "buried_ms", "buried_for", "buried_for_s"),
    *("running_ms", "running_for", "running_for_s"),
}
SHRINKING = {
    *("left", "left_s", "left_ms", "time-left"),
    *("pause_left", "pause_left_s", "pause_left_ms", "pause-time-left"),
}
#: The fields that a command no longer prints, each with its replacement. None marks a field
#: whose values were never compared.
DELETED_OF = {
    "raftd status": {"room_is_scarce": "space_is_scarce", "jobs": "job_counts", "gateways": None},
    "raftd member": {"settled": "is_settled", "as": "state"},
    "raftd user": {"denied": "is_denied", "age_ms": "age_s", "left_ms": "left_s"},
    "raftd audit": {"index": "entry"},
    "raftd log": {
        "index": "entry",
        "session_grace_ms": "session_timeout_ms",
        "notices": "link_keys",
        "type": None,
    },
    "raftd tubes": {"tube": "name", "pause_left": "pause_left_s"},
    "raftd stats": {"tube": "name", "pause_left": "pause_left_s"},
    "raftd peek": {
        **{name: f"{name}_s" for name in ("age", "delay", "ttr", "left", "time_limit")},
        **{name: f"{name}_s" for name in ("dead_for", "buried_for", "running_for")},
        "death": "dead_reason",
        "origin": "source_tube",
        "death_attempts": "attempts_at_death",
        "size": "size_bytes",
    },
}


def replace_deleted(value, deleted):
    """Return recorded output with the replacements of the `deleted` fields."""
    if isinstance(value, list):
        return [replace_deleted(item, deleted) for item in value]
    if not isinstance(value, dict):
        return value
    kept = {key: item for key, item in value.items() if key not in deleted}
    for key in value.keys() & deleted.keys():
        item, name = value[key], deleted[key]
        if name == "job_counts":
            item = dict(zip(("ready", "reserved", "delayed", "buried"), item, strict=True))
        elif key in ("age_ms", "left_ms") and item is not None:
            item /= 1000
        if name is not None:
            kept.setdefault(name, item)
    return {key: replace_deleted(item, deleted) for key, item in kept.items()}


def differences(old, new, excluded, path=""):
    """Yield the differences of a reply from the recorded one, which may have fewer fields.

    An `excluded` field may have another value, but must not be missing.
    """
    name = path.rpartition(".")[2]
    is_release = name == "version" and isinstance(old, str)  # not the version of a policy
    is_figure = ".recent." in path  # each process observes its own
    if isinstance(old, dict) and isinstance(new, dict):
        for key, value in old.items():
            if key in new:
                yield from differences(value, new[key], excluded, f"{path}.{key}")
            else:
                yield f"{path}.{key} is missing"
    elif name in excluded or name.startswith("cmd-") or is_release or is_figure:
        return
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        for place, pair in enumerate(zip(old, new, strict=True)):
            yield from differences(*pair, excluded, f"{path}[{place}]")
    elif name in GROWING and old is not None:
        if new is None or new < old:
            yield f"{path} is {new}, it was {old} before"
    elif name in SHRINKING and old:
        if new is None or not old / 2 < new <= old:  # all of them are a century long
            yield f"{path} is {new}, it was {old} before"
    elif old != new:
        yield f"{path} is {new!r}, it was {old!r}"


def readable(request, old, new):
    """Return both replies as they can be compared."""
    if request.removeprefix("worker ").startswith("client "):
        reply = w.decode_response(bytes.fromhex(new)).reply
        _, _, released = msgspec.msgpack.decode(bytes.fromhex(old))
        return named(released, reply), named(
            msgspec.msgpack.decode(msgspec.msgpack.encode(reply)), reply
        )
    return (read_output(old), read_output(new)) if request.startswith("raftd ") else (old, new)


def named(value, like):
    """Return arrays that stand for structs, which have their names in `like`, as dictionaries."""
    if isinstance(like, msgspec.Struct) and isinstance(value, list):
        names = list(like.__struct_fields__)
        if like.__struct_config__.tag is not None:
            names.insert(0, "tag")
        names += [f"field {place}" for place in range(len(names), len(value))]  # removed fields
        fields = [getattr(like, name, None) for name in names]
        return {name: named(*pair) for name, *pair in zip(names, value, fields, strict=False)}
    if isinstance(like, list | tuple) and isinstance(value, list) and len(like) == len(value):
        return [named(*pair) for pair in zip(value, like, strict=True)]
    return value


class Version:
    """The stored data of a released version, and its replies."""

    def __init__(self, release, directory):
        self.release, self.level = release, release.level
        self.directory = directory
        with tarfile.open(RECORDED / f"{release}.tar.xz") as stored:
            stored.extractall(directory)
        self.replies = json.loads((RECORDED / f"{release}.json").read_text())
        self.token, self.worker = self.replies.pop("token"), self.replies.pop("worker", "")
        line, client, peer, http = free_ports(4)
        self.node = Node("127.0.0.1", line, client, http, self.token)
        token = directory / "token"
        token.write_text(self.token)
        token.chmod(0o600)
        self.url = f"raftd://127.0.0.1:{client}?token={token}"
        self.address = MemberAddress("127.0.0.1", peer, client)
        address = {"host": "127.0.0.1", "line": line, "client": client, "peer": peer, "http": http}
        self.config = directory / "cluster.yaml"
        settings = {"cluster": CLUSTER, "data": "data", "nodes": {1: address}}
        # The default depends on the machine, so use the limit with which the replies were recorded.
        status = self.replies.get("raftd status --json", "")
        if limit := re.search(r'"max_memory_bytes": (\d+)', status):
            settings["max_memory_bytes"] = int(limit[1])
        self.config.write_text(yaml.safe_dump(settings))

    @asynccontextmanager
    async def served(self):
        """Run a node of the current code on the data in this process, and await the upgrade."""

        def is_upgraded():
            machine = service.node.machine
            return (
                machine.level == FEATURE_LEVEL
                and machine.settings == service.node.config.settings
                and not machine.result_records.unconverted
            )

        service = RaftdService(config.load(str(self.config)), 1, reactor)
        self._service = service
        service.privilegedStartService()
        service.startService()
        try:
            await deferToThread(wait_for, lambda: send(self.node, "GET /v1/tubes")[0] == 200)
            await deferToThread(wait_for, is_upgraded)
            yield
        finally:
            await service.stopService()

    def send(self, request):
        if request.startswith("worker "):
            return send(self.node._replace(token=self.worker), request.removeprefix("worker "))
        if not request.startswith("raftd "):
            return send(self.node, request)
        arguments = request.split()[1:]
        if arguments[0] in OPERATE:
            arguments += ["--config", str(self.config)]
        elif arguments[0] == "status":
            # The session of the previous request ends only when its closing has been committed.
            wait_for(lambda: not self._service.node.machine.gateways[1].clients)
            arguments.append(
                f"127.0.0.1:{self.node.client}"
            )  # with a file it connects to all members
        elif arguments[0] in ("log", "job"):
            arguments += ["--data", str(self.directory / "data")]
        url = f"raftd://127.0.0.1:{self.node.client}"
        result = CliRunner().invoke(
            main, arguments, env={"RAFTD_URL": url, "RAFTD_TOKEN": self.token}
        )
        return result.stdout

    def compare(self, requests):
        """Return all differences between the replies."""
        found = []
        for request in requests:
            reply = self.send(request)
            before, now = readable(request, self.replies[request], reply)
            command = " ".join(request.split()[:2])
            excluded = EXCLUDED | EXCLUDED_OF.get(command, set())
            if command in DELETED_OF:
                before = replace_deleted(before, DELETED_OF[command])
            self.apply_intended_changes(request, before, now)
            if self.is_about_values(request):
                excluded |= EXCLUDED_OF_VALUES
                if "/jobs?" in request:
                    for _, listing in (before, now):
                        listing["jobs"].sort(key=lambda job: job["id"])
                elif "/next?" in request:
                    before = self.replies[f"GET /v1/jobs/{now[1]['id']}"]
            found += [f"{request}: {lost}" for lost in differences(before, now, excluded)]
        return found

    def apply_intended_changes(self, request, before, now):
        """Update a recorded reply where a later version has changed it on purpose."""
        if request == "GET /v1/stats" and self.level < 8:
            before[1]["max_job_size"] = DEFAULT_JOB_BYTES  # the default rises with the upgrade
        if request == "raftd tube show":  # these are no longer the defaults, so they are shown
            now[:] = [line for line in now if line not in ("  burst: 1", "  on_dead: continue")]
        if request == "raftd log dump --json":
            for entry in before:
                if entry["kind"] == "unreadable":  # 0.8.0 has no name for this kind
                    entry["kind"] = "disk-limit"
        if request == "worker GET /v1/policies" and self.level < 7:
            # The user cannot read the dead letter tube, so it is hidden.
            for old, new in zip(before[1]["policies"], now[1]["policies"], strict=True):
                old["policy"].pop("dead_letter", None)
                assert "dead_letter" not in new["policy"]

    def is_about_values(self, request):
        """Return whether the reply to a request shows jobs of the result store."""
        pattern = r"(?:GET /v1/jobs/|line stats-job |client \[22, 1, )(\d+)]?"
        if match := re.fullmatch(pattern, request):
            return self.replies[f"GET /v1/jobs/{match[1]}"][1].get("tube") == RECORD_TUBE
        return RECORD_TUBE in request and request.endswith("?state=delayed")

    def check_stored_values(self):
        """Check that the current client finds a large body and the values of a result store."""
        if self.level < 8:
            return
        with Client(self.url) as client:
            store = ResultStore(client, "tasks")
            assert {key: store.get(key) for key in STORED_VALUES} == STORED_VALUES
            expiring = client.peek(tube=RECORD_TUBE, unique="value small")
            # Level 9 limits the lifetime of a new value to half a century.
            lifetime_s = CENTURY_S if self.level < 9 else CENTURY_S / 2
            assert lifetime_s / 2 < expiring.left <= lifetime_s
            assert client.peek_next("large").body == LARGE_BODY
        assert self.send("GET /v1/tubes/large/next")[1]["body"] == LARGE_BODY.decode()


@pytest.fixture(params=RELEASES, ids=str)
def version(request, tmp_path, monkeypatch):
    monkeypatch.setattr(exit_signals, "exit_on_signals", lambda: None)  # only the main thread can
    return Version(request.param, tmp_path)


@pytest.mark.parametrize("name", ["body", "pid"])
def test_comparison_reports_a_missing_field(name):
    old, new = {"jobs": [{"id": 1, name: "x"}]}, {"jobs": [{"id": 1}]}
    assert list(differences(old, new, EXCLUDED)) == [f".jobs[0].{name} is missing"]


def test_comparison_reports_a_missing_field_of_the_client_protocol():
    like = msgspec.defstruct("Reply", ["id"])(1)
    old, new = named([1, b"body"], like), named([1], like)
    assert list(differences(old, new, EXCLUDED)) == [".field 1 is missing"]


@pytest.mark.parametrize(
    "version",
    [
        pytest.param(release, marks=() if release == RELEASES[-1] else pytest.mark.extended)
        for release in RELEASES
    ],
    ids=str,
    indirect=True,
)
@pytest_twisted.ensureDeferred
async def test_a_data_directory_opens_with_all_data(version):
    files = [
        request for request in version.replies if request.startswith(("raftd log", "raftd job"))
    ]
    found = version.compare(files)
    async with version.served():
        requests = [request for request in version.replies if request not in files]
        found += await deferToThread(version.compare, requests)
        await deferToThread(version.check_stored_values)
    assert not found, "\n".join(found)


def test_a_snapshot_is_loaded_with_all_data(version):
    """A node cannot show the keys, sessions and settings, which change soon after startup."""
    (path,) = (version.directory / "data/1/snap").iterdir()
    machine = load(SnapshotReader(RealFileSystem(), str(path)).pieces())
    assert machine.settings.max_job_size == version.replies["GET /v1/stats"][1]["max_job_size"]
    first, count = machine.keys.used["order-17"][2:4]
    assert (first, count) == (3, 1)
    held = [job for job in machine.jobs.values() if machine.holder(job) is not None]
    clients = int(version.level > 1)
    assert [job.body for job in held] == [b"held", b"for the client", b"pushed"][: 1 + 2 * clients]
    assert len(machine.tubes["nothing"].waiters) == 1 + clients
    if version.level >= 8:
        (large,) = (job for job in machine.jobs.values() if job.tube.name == "large")
        assert isinstance(large.body, StoredBody)
        assert machine.keys.used["large-1"][2:4] == (large.id, 1)
    if version.level >= 11:
        jobs = {job.tube.name: job for job in machine.jobs.values()}
        assert 0 < machine.tubes["left"].turn < machine.tubes["right"].turn
        assert jobs["snoozed"].activity.retry_since_ms > 0
        assert machine.policies.own_expiries.get(jobs["restarted"].id)
        assert list(machine.schedules.paused_next_ms) == ["interval"]


@pytest.mark.extended
@pytest.mark.parametrize("version", releases_since(12), ids=str, indirect=True)
@pytest_twisted.ensureDeferred
async def test_stored_workflows_continue_after_their_last_step(version):
    """One job is in the snapshot, and the other in the log after it."""
    waiting = version.replies["GET /v1/tubes/orders.fulfil/jobs?state=delayed"][1]["jobs"]
    ids = [job["id"] for job in waiting if job["awaits"] == "signal:approval"]
    steps = [version.replies[f"GET /v1/jobs/{id}/checkpoints"][1]["checkpoints"] for id in ids]

    def finish():
        app, fulfil, approval = declare_workflow(version.url)
        jobs = [fulfil.job(id) for id in ids]
        assert [approval.send_sync(job, "grace") for job in jobs] == [True, True]
        run_tasks(version.url, app)
        return [job.result_sync(timeout=10) for job in jobs]

    async with version.served():
        results = await deferToThread(finish)
    payments = [json.loads(charge["body"]) for charge, *_ in steps]
    assert results == [[payment, "label for order 3", "grace"] for payment in payments]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("version", "name"),
    [
        (RELEASED[1], "backup"),
        *((release, name) for release in releases_since(6) for name in ("backup", "encrypted")),
    ],
    ids=str,
    indirect=["version"],
)
@pytest_twisted.ensureDeferred
async def test_a_backup_is_restored_with_all_data(version, name):
    backup = version.directory / f"{name}.raftd"
    passphrase = PASSPHRASE.encode() if name == "encrypted" else None
    shutil.rmtree(version.directory / "data")
    target = str(version.directory / "data/1")
    restore(str(backup), target, 1, None, version.address, lambda *_: None, passphrase)
    jobs = {
        request: reply[1]
        for request, reply in version.replies.items()
        if re.fullmatch(r"GET /v1/jobs/\d+", request) and reply[0] == 200
    }
    # A restore may make reserved jobs ready.
    reserved = [request for request, job in jobs.items() if job["state"] == "reserved"]
    others = (
        "GET /v1/policies",
        "GET /v1/schedules",
        "GET /v1/users",
        "GET /v1/audit",
        "GET /topic",
    )
    requests = [request for request in version.replies if request.startswith(others)]
    requests += [request for request in jobs if request not in reserved]
    async with version.served():
        found = await deferToThread(version.compare, requests)
        bodies = await deferToThread(lambda: [version.send(job)[1]["body"] for job in reserved])
        await deferToThread(version.check_stored_values)
    assert not found, "\n".join(found)
    assert bodies == [jobs[request]["body"] for request in reserved] != []
