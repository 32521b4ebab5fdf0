"""Test the timeouts of calls that wait behind others. All clients share this part of the driver."""

from collections import Counter, deque

import pytest
from twisted.internet.testing import MemoryReactorClock, StringTransport

from raftd.client import OutcomeUnknown, TwistedClient, Unreachable
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w
from raftd.protocol.wire.frames import FrameDecoder
from tests.packages.client.core.harness import FakeNode, job

pytestmark = pytest.mark.slow

#: The node needs 50 seconds for this number of requests.
BURST = 200
STEP_S = 0.25


class Burst:
    """A client with a simulated clock, and a node that answers one request in each step."""

    def __init__(self, **options):
        self._clock = MemoryReactorClock()
        self.queue = TwistedClient("raftd://127.0.0.1:1", reactor=self._clock, **options)
        self.queue.startService()
        self._transport = StringTransport()
        self._transport.setTcpNoDelay = lambda is_enabled: None
        self._protocol = self._clock.tcpClients[0][2].buildProtocol(None)
        self._protocol.makeConnection(self._transport)
        self._protocol.dataReceived(FakeNode().answer(self._read()))
        self._decoder = FrameDecoder()
        self.requests = deque()
        #: The number of calls that have raised each exception. None counts the successes.
        self.results = Counter()

    def _read(self):
        data = self._transport.value()
        self._transport.clear()
        return data

    def _reply(self, request, reply):
        self._protocol.dataReceived(w.encode_response(w.Answer(request.id, 1, reply)))

    def count(self, deferred):
        deferred.addCallbacks(lambda result: None, lambda failure: failure.type)
        deferred.addCallback(lambda error: self.results.update([error]))

    def put_all(self):
        for number in range(BURST):
            self.count(self.queue.put("t", "x", key=number))

    def run(self, seconds, is_answering=True):
        for _ in range(round(seconds / STEP_S)):
            self._decoder.feed(self._read())
            for request in map(w.decode_request, iter(self._decoder.next_frame, None)):
                if request.id > 0:
                    self.requests.append(request)
                else:
                    self._reply(request, w.Done())
            if is_answering and self.requests:
                request = self.requests.popleft()
                self._reply(request, self._find_reply(request))
            self._clock.advance(STEP_S)

    def _find_reply(self, request):
        match getattr(request, "what", None):
            case None:
                return w.JobFound(None)
            case operations.Put():
                return r.InsertedMany(1, 1, False)
            case operations.Reserve():
                return r.Jobs([job(1)])
        return r.UnchangedJobs([])


def test_burst_of_puts_and_the_calls_behind_it_outlast_the_default_timeout():
    burst, jobs = Burst(), []
    burst.queue.reserve("t").addCallback(jobs.append)
    burst.run(1)
    burst.put_all()
    for call in (jobs[0].touch, jobs[0].delete, burst.queue.flush):
        burst.count(call())
    burst.run(60)
    assert burst.results == {None: BURST + 3}


def test_burst_of_reads_outlasts_the_default_timeout():
    burst = Burst()
    for id in range(BURST):
        burst.count(burst.queue.peek(id + 1))
    burst.run(60)
    assert burst.results == {None: BURST}


def test_burst_fails_30_seconds_after_the_last_reply():
    burst = Burst()
    burst.put_all()
    burst.run(10)
    burst.run(29, is_answering=False)
    assert burst.results == {None: 40}
    burst.run(2, is_answering=False)
    assert burst.results == {None: 40, OutcomeUnknown: 96, Unreachable: 64}


def test_replies_to_later_calls_do_not_restart_the_timeout():
    burst = Burst()
    burst.put_all()
    burst.run(STEP_S, is_answering=False)
    burst.requests.popleft()
    burst.run(31)
    assert burst.results[OutcomeUnknown] == 1


@pytest.mark.parametrize("timeout", [30, 30.0])
def test_timeout_of_the_client_is_a_deadline(timeout):
    burst = Burst(timeout=timeout)
    burst.put_all()
    burst.run(31)
    assert burst.results == {None: 120, OutcomeUnknown: 80}


def test_timeout_of_a_call_is_a_deadline():
    burst = Burst()
    burst.put_all()
    burst.count(burst.queue.reserve("t", timeout=1))
    burst.run(32)
    assert burst.results.total() == 32 / STEP_S + 1
