"""The workers that wait at a node when it fails (docs/reference/rules.md: Failed attempts)."""

import pytest

from raftd.protocol.schema import operations
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.jobs.model.job import JobState
from tests.packages.server.listeners.harness import Client, Listeners, put

#: The time in which a simulated node notices a closed connection.
_DETECTION_MS = 20


def wait_as_beanstalkd_client(listeners, node):
    worker = listeners.line(node)
    worker.send(b"watch mail\r\nreserve\r\n")
    return worker


def wait_with_session(listeners, node):
    worker = Client(listeners.client(node), b"w" * 16, level=FEATURE_LEVEL, silence_ms=5_000)
    worker.submit(operations.Subscribe(["mail"], 10))
    return worker.listener


def kill(cluster, node):
    cluster.crash(node)
    cluster.run(_DETECTION_MS)


def freeze(cluster, node):
    cluster.processes[node].stop()
    if node != cluster.leader:  # otherwise, the put waits for the election
        cluster.run(400)


class Scene:
    """A tube whose jobs have one attempt, a node with a waiting worker, and a producer."""

    def __init__(self, wait, is_leader):
        listeners = Listeners(3)
        self.cluster = cluster = listeners.cluster
        follower, self._other = (node for node in (1, 2, 3) if node != cluster.leader)
        self.node = cluster.leader if is_leader else follower
        self._producer = Client(listeners.client(self._other), level=FEATURE_LEVEL)
        policy = PolicyChange("mail", Policy(max_attempts=1))
        self._producer.submit(operations.SetPolicies([policy]))
        self.worker = wait(listeners, self.node)

    @property
    def machine(self):
        return self.cluster[self._other].machine

    def put(self):
        self._producer.submit(put(b"the body", ttr_ms=3_600_000))
        assert self.cluster.run(5_000, lambda: 1 in self.machine.jobs)

    def find_final_state(self):
        self.cluster.run(12_000)
        return self.machine.jobs[1].state


each_worker = pytest.mark.parametrize("wait", [wait_as_beanstalkd_client, wait_with_session])
each_role = pytest.mark.parametrize("is_leader", [False, True], ids=["follower", "leader"])


@pytest.mark.extended
@each_worker
@each_role
@pytest.mark.parametrize("fail", [kill, freeze])
def test_job_that_is_put_after_the_failure_keeps_its_attempt(wait, is_leader, fail):
    scene = Scene(wait, is_leader)
    fail(scene.cluster, scene.node)
    scene.put()
    assert scene.find_final_state() is JobState.READY
    assert not scene.machine.unreachable


@pytest.mark.extended
@each_worker
@each_role
def test_job_that_the_worker_has_received_does_not_run_again(wait, is_leader):
    scene = Scene(wait, is_leader)
    scene.put()
    kill(scene.cluster, scene.node)
    assert scene.find_final_state() is JobState.BURIED


@each_worker
@each_role
def test_worker_receives_the_job_when_its_node_responds_again(wait, is_leader):
    scene = Scene(wait, is_leader)
    freeze(scene.cluster, scene.node)
    scene.put()
    assert scene.machine.jobs[1].state is JobState.READY
    scene.cluster.processes[scene.node].resume()
    assert b"the body" in scene.worker.wait(500)
    assert not scene.machine.unreachable
