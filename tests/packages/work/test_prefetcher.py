"""Test the conditions for prefetching, with a client core whose node the test controls."""

from types import SimpleNamespace

import pytest

from raftd.client import NotAuthorized, TimedOut
from raftd.client.core.reservations import Subscription
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w
from raftd.work.reserving.prefetch import Prefetcher
from tests.packages.client.core.harness import Peer, job

pytestmark = pytest.mark.slow

SHORT_ATTEMPT = SimpleNamespace(duration_s=0.001, job=job(1))
NO_POLICY = w.PoliciesFound([], has_more=False)


class Worker(Peer):
    """A worker with one thread. The node answers each read of a policy with `policy_reply`."""

    def __init__(self, policy_reply=NO_POLICY):
        super().__init__()
        self.attach()
        self.policy_reply, self.policy_reads = policy_reply, 0
        self.subscription = Subscription(["t"], 1, lambda: None)
        self.core.subscribe(self.subscription, self.now_s)
        self.reply(self.sent()[0].id, r.Subscribed())
        self.prefetcher = Prefetcher(self, self.subscription, self.subscription.tubes, self.now_s)

    def _invoke(self, method, *arguments):
        method(*arguments, self.now_s)

    def _submit(self, call, done):
        self.policy_reads += 1
        done(self.policy_reply)

    def adjust(self, seconds, jobs):
        """Let `seconds` pass, in which short jobs end. Return the new prefetch count."""
        self.now_s += seconds
        for _ in range(jobs):
            self.prefetcher.job_ended(SHORT_ATTEMPT)
        self.prefetcher.adjust()
        return self.subscription.prefetch


@pytest.mark.parametrize(("error", "reads"), [(NotAuthorized("no"), 1), (TimedOut("no"), 2)])
def test_unknown_policy_prevents_prefetching(error, reads):
    worker = Worker(policy_reply=error)
    assert [worker.adjust(2, 1_000) for _ in range(2)] == [1, 1]
    assert worker.policy_reads == reads


def test_prefetching_resumes_when_the_slow_job_has_ended():
    worker = Worker()
    assert worker.adjust(0.2, 100) > 1
    for id in (1, 2):
        worker.reply(worker.subscription.id, r.Pushed(id, job(id)))
    slow = worker.core.take(worker.subscription, worker.now_s)
    assert [worker.adjust(0.2, 0) for _ in range(2)] == [0, 0]
    *_, cancel, release, _ = worker.sent()
    assert release.what == o.Release([(2, 2)], is_unfinished=True)
    worker.reply(cancel.id, r.Jobs([]))
    assert worker.adjust(0.2, 100) == 1
    worker.core.finish(slow, o.Delete([slow.key]), worker.now_s, 10, worker.results.append)
    assert worker.adjust(0.2, 100) > 1
