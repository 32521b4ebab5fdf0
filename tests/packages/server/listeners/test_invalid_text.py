"""Invalid UTF-8 in the requests of the client protocol."""

import pytest
from msgspec.structs import replace

from raftd.common.limits import MAX_ERROR_LENGTH
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.replies import InsertedMany, UnchangedJobs
from raftd.protocol.wire import client as w
from raftd.raft.admin_results import AdminOutcome
from tests.packages.server.listeners.harness import Client, Listeners, put

HALF_AN_EMOJI = "👍".encode("utf-16-le")[:2].decode("utf-16-le", "surrogatepass")
JOBS = [(1, 1)]


def encode(request, invalid=None):
    """Return a request whose text "???" is replaced with three invalid bytes."""
    invalid = invalid or HALF_AN_EMOJI.encode(errors="surrogatepass")
    return w.encode_request(request).replace(b"???", invalid)


@pytest.mark.parametrize(
    ("operation", "field"),
    [
        (o.Fail(JOBS, 5), "error"),
        (o.Fail(JOBS, error="fine"), "traceback"),
        (o.Bury(JOBS), "error"),
        (o.DeadLetter(JOBS), "traceback"),
        (o.ReportProgress(JOBS, 0.5), "text"),
    ],
)
@pytest.mark.parametrize("length", [0, 100, 1_000])
def test_reports_are_repaired(operation, field, length):
    def create(text):
        return w.OperationRequest(7, 5, [3], replace(operation, **{field: "é" * length + text}))

    assert w.decode_request(encode(create("???"))[4:]) == create("\ufffd")
    assert w.decode_request(encode(create("???"), b"a\xffb")[4:]) == create("a\ufffdb")


def test_error_that_is_cut_at_the_limit_is_stored():
    client = Client(Listeners().client())
    client.submit(put(b"a"), o.Reserve(["mail"]))
    start = "x" * (MAX_ERROR_LENGTH - 1)
    request = w.OperationRequest(3, 0, [], o.Fail(JOBS, error=f"{start}???"))
    assert client.decode(client.listener.send(encode(request), 40)) == [(3, UnchangedJobs([]))]
    assert client.send(w.JobRequest(4, 1))[0][1].job.error == f"{start}\ufffd"


@pytest.mark.parametrize(
    "request_", [w.OperationRequest(1, 0, [], put(b"a", key="???")), w.TubeRequest(1, "???")]
)
def test_other_text_is_rejected_without_closing_the_connection(request_):
    client = Client(Listeners().client(), first=2)
    ((id, reply),) = client.decode(client.listener.send(encode(request_), 40))
    assert (id, reply.outcome) == (1, AdminOutcome.INVALID)
    assert "utf-8" in reply.text.lower()
    assert client.submit(put(b"b")) == [(2, InsertedMany(1, 1, False))]
