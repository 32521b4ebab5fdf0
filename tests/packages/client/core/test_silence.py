"""Test the silence limit: a stalled client keeps its jobs, and a failed client loses them."""

import ctypes
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import closing
from math import inf, nan
from pathlib import Path

import pytest

from raftd.client import Client
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.wire import client as w
from raftd.protocol.wire.frames import FrameDecoder
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.clusters.membership.statefulset import ISOLATED, ROOT, run
from tests.packages.client.variants import VARIANTS
from tests.packages.server.listeners.harness import Listeners

pytestmark = pytest.mark.slow

#: Longer than a node tolerates by default.
STALL_S = 33


@pytest.mark.parametrize(
    ("requested_ms", "limit_ms"), [(0, 30_000), (1, 5_000), (-1, 5_000), (45_000, 45_000)]
)
def test_node_applies_the_requested_limit(requested_ms, limit_ms):
    listener, decoder = Listeners().client(), FrameDecoder()
    hello = w.SessionHello("", bytes(16), level=FEATURE_LEVEL, silence_ms=requested_ms)
    decoder.feed(listener.send(w.encode_hello(hello)))
    assert w.decode_attached_hello(decoder.next_frame()).silence_ms == limit_ms
    listener.wait(limit_ms - 50)
    assert not listener.is_closed
    listener.wait(100)
    assert listener.is_closed


@pytest.mark.parametrize("limit", [0, 4.9, nan, "60"])
@pytest.mark.parametrize("make", VARIANTS.values())
def test_invalid_limit_is_rejected(make, limit):
    with pytest.raises(ValueError, match="silence_limit must be at least 5 seconds"):
        make("raftd://127.0.0.1:1", silence_limit=limit)


@pytest.mark.load
@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces require root")
@pytest.mark.skipif(not shutil.which("ip"), reason="iproute2 is not installed")
def test_node_tells_a_stalled_process_from_a_killed_one_and_from_a_lost_host(tmp_path):
    if subprocess.run([*ISOLATED, "true"]).returncode:
        pytest.skip("this system does not permit new namespaces")
    command = [*ISOLATED, sys.executable, "-m", __name__, "main", tmp_path]
    subprocess.run(command, cwd=ROOT, check=True, timeout=120)


def stall(url):
    """Hold the GIL while each client has a job, and while the node fills one client's socket."""
    clients = [make(url, silence_limit=inf) for make in VARIANTS.values()]
    jobs = [client.reserve("held") for client in clients]
    subscriptions = [clients[0].jobs(f"large{number}", prefetch=15) for number in range(4)]
    clients[0].stats("held")  # wait for the subscriptions
    print(flush=True)
    ctypes.PyDLL(None).sleep(STALL_S)
    for job in jobs + [subscription.get(10) for subscription in subscriptions for _ in range(15)]:
        job.delete()
    assert [client.core.resumed for client in clients] == [0, 0, 0]


def hang(url, tube):
    """Reserve a job, subscribe, print the local port, and stop."""
    client = Client(url, silence_limit=inf)
    client.reserve(tube)
    with closing(client):
        subscription = client.jobs(tube)
        client.stats(tube)
        print(client._socket.getsockname()[1], flush=True)
        os.kill(os.getpid(), signal.SIGSTOP)
        subscription.stop()


def list_disconnected(cluster):
    """Return the tubes of each worker whose connection the node has closed."""
    with AdminConnection(cluster.address(1, "client"), 10) as connection:
        workers = connection.send_request(w.WorkersRequest(1)).reply.workers
    return sorted(worker.tubes for worker in workers if worker.state == "disconnected")


def main(directory):
    assert os.getpid() == 1, "not in separate namespaces"
    run("ip link set lo up")
    run("ip rule add priority 100 table local")  # after the rules that discard packets
    run("ip rule delete priority 0")
    with LocalCluster(Path(directory), 1, session_timeout_ms=1_000) as cluster:
        cluster.leader()
        url = "raftd://{}:{}".format(*cluster.address(1, "client"))

        def start(*arguments):
            command = [sys.executable, "-m", __spec__.name, *arguments]
            return subprocess.Popen(command, stdout=subprocess.PIPE)

        with Client(url) as queue:
            for tube in ("held", "held", "held", "killed", "idle", "busy"):
                queue.put(tube, "", ttr=3_600)
            stalled = start("stall", url)
            failed = {tube: start("hang", url, tube) for tube in ("killed", "idle", "busy")}
            stalled.stdout.readline()
            ports = {tube: int(process.stdout.readline()) for tube, process in failed.items()}
            time.sleep(0.5)  # the kernel delays acknowledgements
            for number in range(4):
                queue.put_many(f"large{number}", [bytes(65_000)] * 15, ttr=3_600)

            failed["killed"].kill()
            wait_for(lambda: not queue.stats("killed").reserved, 10)
            for tube in ("idle", "busy"):
                run(f"ip rule add priority 1 ipproto tcp sport {ports[tube]} blackhole")
            queue.put("busy", "never acknowledged", ttr=3_600)
            wait_for(lambda: list_disconnected(cluster) == [["busy"], ["idle"]], 22)
            time.sleep(2)  # the session timeout does not apply, because nothing was closed
            assert [queue.stats(tube).reserved for tube in ("idle", "busy")] == [1, 2]
            assert stalled.wait(STALL_S + 10) == 0


if __name__ == "__main__":
    globals()[sys.argv[1]](*sys.argv[2:])
