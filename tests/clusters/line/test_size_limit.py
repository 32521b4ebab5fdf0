"""The job size limit of each listener, with and without `max_job_size`."""

import greenstalk
import pytest

from raftd.client import Client, TooLarge
from tests.clusters.harness import ProcessCluster
from tests.packages.client.harness import url


@pytest.mark.load
@pytest.mark.parametrize(
    ("settings", "limit", "line_limit"),
    [
        ({}, 1 << 20, 65_535),
        ({"max_job_size": 65_535}, 65_535, 65_535),
        ({"max_job_size": 1 << 20}, 1 << 20, 1 << 20),
    ],
)
def test_line_protocol_has_a_lower_limit_only_by_default(tmp_path, settings, limit, line_limit):
    with ProcessCluster(tmp_path, 1, **settings) as cluster:
        cluster.leader()
        with (
            Client(url(cluster)) as queue,
            greenstalk.Client(cluster.line_address(1), encoding=None) as line,
        ):
            queue.put("default", bytes(limit))
            assert line.reserve(timeout=20).body == bytes(limit)
            with pytest.raises(TooLarge):
                queue.put("default", bytes(limit + 1))

            assert line.stats()["max-job-size"] == line_limit
            line.put(bytes(line_limit))
            with pytest.raises(greenstalk.JobTooBigError):
                line.put(bytes(line_limit + 1))
