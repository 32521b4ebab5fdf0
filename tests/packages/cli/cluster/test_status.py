"""The output of `raftd status` for a node."""

from types import SimpleNamespace

import msgspec
import pytest

from raftd.cli.cluster import status
from raftd.common.errors import NoReply
from raftd.protocol.wire.client import SnapshotFailures
from tests.packages.cli.cluster.harness import render_table
from tests.packages.protocol.wire.harness import STATUS

ADDRESS = ("127.0.0.1", 11301)


@pytest.mark.parametrize(
    ("reply", "count", "failing_s", "has_remark"),
    [
        (SnapshotFailures(3, 65_000), 3, 65.0, True),
        (SnapshotFailures(3, 0), 3, 0.0, False),
    ],
)
def test_failed_snapshots_are_in_the_table_and_in_json(reply, count, failing_s, has_remark):
    node_status = status._with_failures(STATUS, reply)
    assert ("unable to write a snapshot for 65 s" in render_table(node_status)) is has_remark
    (row,) = status.as_fields({ADDRESS: node_status})
    assert row["status"]["snapshot_failures"] == count
    assert row["status"]["snapshot_failing_s"] == failing_s


def test_memory_is_in_the_table_and_in_json():
    node_status = status._with_failures(STATUS, SnapshotFailures(0, 0, {}, 5_000, 4_000, True))
    table = render_table(node_status)
    assert f"{status.format_size(5_000)}/{status.format_size(4_000)}" in table
    assert "a node has reached its memory limit" in table
    (row,) = status.as_fields({ADDRESS: node_status})
    assert (row["status"]["memory_bytes"], row["status"]["max_memory_bytes"]) == (5_000, 4_000)


def test_node_without_contact_with_the_leader_is_reported():
    """It may have lost its disk or have been removed, so that the other nodes refuse it."""
    leader = msgspec.structs.replace(STATUS, node=3, role="leader", leader=3)
    warning = (
        "node 1 has no contact with the leader, node 3: other nodes may be refusing its connections"
    )
    for known_leader in (0, 3):
        follower = msgspec.structs.replace(STATUS, node=1, role="follower", leader=known_leader)
        assert (warning in render_table(leader, follower)) is (not known_leader)


def test_reason_for_refusal_is_reported():
    leader = msgspec.structs.replace(STATUS, node=3, role="leader", leader=3)
    failures = SnapshotFailures(0, 0, {3: "its disk was wiped"})
    refused = status._with_failures(msgspec.structs.replace(STATUS, leader=0), failures)
    shown = render_table(leader, refused)
    assert "node 1 cannot communicate with node 3: its disk was wiped" in shown
    assert "See its log" not in shown


@pytest.mark.parametrize("is_draining", [False, True])
def test_drain_is_reported_with_the_signal_that_ends_it(is_draining):
    shown = render_table(msgspec.structs.replace(STATUS, is_draining=is_draining))
    assert ("is draining: it rejects new jobs until it receives SIGUSR1" in shown) is is_draining


def test_json_names_the_items_of_arrays():
    node_status = msgspec.structs.replace(STATUS, jobs=(1, 2, 3, 4), gateways=[(7, 5, True, 9)])
    details = SnapshotFailures(0, 0, blocked_jobs=5)
    (row,) = status.as_fields({ADDRESS: status._with_failures(node_status, details)})
    fields = row["status"]
    counts = {"ready": 1, "reserved": 2, "delayed": 3, "buried": 4, "blocked": 5}
    assert fields["job_counts"] == counts
    assert fields["gateway_list"] == [{"node": 7, "incarnation": 5, "is_open": True, "clients": 9}]
    assert not fields.keys() & {"jobs", "gateways"}


def test_table_does_not_count_dead_jobs_as_buried():
    node_status = msgspec.structs.replace(STATUS, jobs=(1, 2, 3, 40))
    details = SnapshotFailures(0, 0, dead_jobs=35, dead_buried_jobs=30)
    shown = " ".join(render_table(status._with_failures(node_status, details)).split())
    assert "delayed buried dead" in shown
    assert " 1 2 3 10 35 " in shown


def connect_to_version(version):
    """Return a connection to a node with this version, in a cluster that has just been created."""
    reply = msgspec.structs.replace(STATUS, version=version, feature_level=0)
    return SimpleNamespace(send_request=lambda request: SimpleNamespace(reply=reply))


@pytest.mark.parametrize("version", ["0.8.0", "0.10.0", "1.0.0rc1"])
def test_supported_node_is_shown_at_any_level_of_its_cluster(version):
    assert status.request_status(connect_to_version(version)).version == version


def test_older_node_is_reported_with_the_way_to_upgrade_it():
    with pytest.raises(status.UnsupportedVersion, match=r"node 1 is older .* to 0\.8\.0 first"):
        status.request_status(connect_to_version("0.7.0"))


def test_config_shows_new_members_and_omits_removed_nodes(monkeypatch):
    running, failed, removed, added = (("127.0.0.1", port) for port in range(1, 5))
    replies = {running: status._with_failures(STATUS, SnapshotFailures(0, 0))}
    monkeypatch.setattr(
        status, "_find_members", lambda *_: {STATUS.node: running, 8: failed, 9: added}
    )
    monkeypatch.setattr(
        status,
        "request_statuses",
        lambda _, nodes: {node: replies.get(node, NoReply()) for node in nodes},
    )
    cluster = SimpleNamespace(config="cluster.yaml", addresses=[running, failed, removed])
    assert list(status._collect(cluster, [])) == [running, failed, added]
    assert removed in status._collect(cluster, [removed])


def test_lagging_node_is_reported():
    lagging = status._with_failures(STATUS, SnapshotFailures(0, 0, is_lagging=True))
    assert "cannot keep up" in render_table(lagging)


def test_node_that_replays_its_log_is_reported():
    replaying = msgspec.structs.replace(STATUS, commit_index=58_000, applied_index=4_000)
    assert "replaying its log" in render_table(replaying)
    assert "replaying" not in render_table(STATUS)


def test_diverged_and_disputed_states_are_reported():
    diverged = status._with_failures(STATUS, SnapshotFailures(0, 0, is_diverged=True))
    assert "is being rebuilt" in render_table(diverged)
    disputed = status._with_failures(STATUS, SnapshotFailures(0, 0, disputed_with=(3,)))
    assert f"nodes {STATUS.node}, 3 have different states" in render_table(disputed)
    (row,) = status.as_fields({ADDRESS: disputed})
    assert (row["status"]["is_diverged"], row["status"]["disputed_with"]) == (False, (3,))
