"""Helpers for tests with a local cluster."""

from raftd.client import Client
from raftd.client.core.core import Core
from raftd.protocol.schema import operations
from raftd.testing.local_cluster import LocalCluster, wait_for


def url(cluster: LocalCluster, *nodes: int) -> str:
    ports = [cluster.address(node, "client")[1] for node in nodes or cluster.nodes]
    return "raftd://" + ",".join(f"127.0.0.1:{port}" for port in ports)


#: A policy that buries each job soon after its attempt has started.
SHORT_TIME_LIMIT = {"time_limit_s": 0.05, "max_attempts": 1}


def wait_for_states(queue: Client, tube: str, *states: str) -> None:
    """Wait until the jobs in a tube have these states, in any order."""
    wait_for(lambda: sorted(job.state for job in queue.find(tube)) == sorted(states), 30)


def record_puts(monkeypatch, kind=operations.Put):
    """Return a list that receives each put, or other `kind`, of the clients in this process."""
    puts, submit = [], Core.submit

    def record(core, operation, *arguments, **options):
        if isinstance(operation, kind):
            puts.append(operation)
        submit(core, operation, *arguments, **options)

    monkeypatch.setattr(Core, "submit", record)
    return puts


def reject_operations(monkeypatch, find_reply):
    """Answer each operation for which `find_reply` returns a reply, instead of sending it."""
    submit = Core.submit

    def reject(core, operation, now_s, deadline_s, done, *arguments, **options):
        if (reply := find_reply(operation)) is None:
            submit(core, operation, now_s, deadline_s, done, *arguments, **options)
        else:
            done(reply)

    monkeypatch.setattr(Core, "submit", reject)
