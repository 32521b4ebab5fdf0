"""Real nodes with an address space limit reject puts instead of running out of memory."""

import resource
import subprocess
from functools import partial

import pytest

from raftd.client import Client, TubeFull
from raftd.testing.local_cluster import LocalNode, wait_for
from tests.clusters.harness import ProcessCluster

pytestmark = [pytest.mark.load, pytest.mark.timed, pytest.mark.measured]

ADDRESS_SPACE_BYTES = 170 << 20
BODIES = [b"x" * 400] * 500
#: More puts than fit in the address space.
MAX_PUTS = 500


def try_put(client: Client) -> int:
    """Return the number of jobs that were accepted."""
    try:
        return len(client.put_many("mail", BODIES))
    except TubeFull:
        return 0


def test_producer_is_rejected_and_nodes_restart_and_drain(tmp_path, monkeypatch):
    limit = partial(resource.setrlimit, resource.RLIMIT_AS, (ADDRESS_SPACE_BYTES,) * 2)
    monkeypatch.setattr(LocalNode, "start", partial(subprocess.Popen, preexec_fn=limit))
    with ProcessCluster(tmp_path, 3, election_timeout_ms=1_000) as cluster:
        leader = cluster.wait_for_followers()
        restarted = leader % 3 + 1
        with Client("raftd://{}:{}".format(*cluster.address(leader, "client"))) as client:
            accepted = [try_put(client) for _ in range(MAX_PUTS)]
            cluster.check()
            assert accepted[0]
            assert not accepted[-1]
            cluster.kill(restarted)
            cluster.start(restarted)
            count = sum(accepted)
            wait_for(lambda: (cluster.stats(restarted) or {}).get("total-jobs") == str(count))
            assert not try_put(client)
            while count:
                jobs = client.reserve_many("mail", count=500, timeout=10)
                assert jobs
                for job in jobs:
                    job.delete(wait=False)
                count -= len(jobs)
            wait_for(lambda: try_put(client), description="an accepted put")
        cluster.check()
        assert "derived from the address space limit" in cluster.log(leader)
