"""A node whose configuration differs from that of the others."""

import msgspec

from raftd.common.limits import MAX_JOB_BYTES, SESSION_TIMEOUT_MS
from raftd.protocol.schema.commands import Settings
from raftd.raft.messages import TransferLeadership
from tests.packages.server.node.harness import follower, started


def test_different_settings_are_logged_with_both_values():
    lines = []
    cluster = started(log=lines.append)
    leader, node = cluster.leader, follower(cluster)
    cluster.run(500)
    assert not [line for line in lines if "max_job_size" in line]

    cluster.crash(node)
    settings = Settings(1_000, SESSION_TIMEOUT_MS)
    cluster.config = msgspec.structs.replace(cluster.config, settings=settings)
    cluster.start(node)
    cluster.run(1_000)
    assert [line for line in lines if "max_job_size" in line] == [
        f"node {node}: max_job_size is 1000 in this node's configuration, but the cluster "
        f"uses {MAX_JOB_BYTES}, the leader's value. If this node becomes leader, 1000 takes "
        "effect. Configure the same value on all nodes"
    ]

    lines.clear()
    cluster[leader].administer(TransferLeadership(node), lambda result: None)
    assert cluster.run(2_000, lambda: cluster[node].machine.settings == settings)
    cluster.run(500)
    assert sorted(line for line in lines if "max_job_size" in line) == sorted(
        [
            f"node {node}: changing the cluster's max_job_size from {MAX_JOB_BYTES} to 1000, the "
            "value in this node's configuration, because this node is the leader. "
            "Configure the same "
            "value on all nodes",
            *(
                f"node {each}: max_job_size is {MAX_JOB_BYTES} in this node's configuration, "
                "but the cluster uses 1000, the leader's value. If this node becomes leader, "
                f"{MAX_JOB_BYTES} takes effect. Configure the same value on all nodes"
                for each in {1, 2, 3} - {node}
            ),
        ]
    )
