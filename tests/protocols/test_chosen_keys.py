"""Which interfaces protect their idempotency keys, and what they report without room for more."""

import json
from itertools import count
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

from raftd.client import Client, MemoryFull
from raftd.client.brokers.follow_ups import mark_broker_puts
from raftd.testing.local_cluster import LocalCluster
from tests.packages.client.harness import url

pytestmark = pytest.mark.slow
PROBLEM = "idempotency keys of the last five minutes fill their share of the memory of node 1"


def test_only_new_keys_of_applications_are_rejected(tmp_path):
    with (
        LocalCluster(tmp_path, 1, max_memory_bytes=2**20) as cluster,
        Client(url(cluster)) as queue,
    ):
        ids = [queue.put("mail", b"", key="first")]
        with pytest.raises(MemoryFull, match=f"^cannot put jobs: this user's {PROBLEM}; try again"):
            ids.extend(queue.put("mail", b"", key=number) for number in count())
        assert 300 < len(ids) < 350
        assert queue.put("mail", b"", key="first") == ids[0]
        queue.put("mail", b"")
        with mark_broker_puts():
            queue.put("mail", b"", key="generated")
        host, port = cluster.address(1, "http")
        headers = {"Idempotency-Key": "order-1", "Content-Type": "application/json"}
        with pytest.raises(HTTPError) as error:
            urlopen(Request(f"http://{host}:{port}/v1/tubes/mail/jobs", b'{"body": ""}', headers))
        with error.value as response:
            assert (response.status, PROBLEM in json.load(response)["detail"]) == (503, True)
