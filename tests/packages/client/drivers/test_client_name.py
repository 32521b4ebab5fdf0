"""Test the name with which a client identifies itself."""

import socket
from uuid import UUID

import pytest
from click.testing import CliRunner

from raftd.cli.main import main
from raftd.client import AsyncClient, Client, TwistedClient
from raftd.common.limits import MAX_HELLO_FRAME_BYTES
from raftd.protocol.wire import client as w
from raftd.protocol.wire.frames import FrameDecoder
from raftd.work.startup import launch

pytestmark = pytest.mark.slow

#: The size of the other fields in a hello without credentials.
_OTHER_BYTES = 41
_LONGEST = "x" * (MAX_HELLO_FRAME_BYTES - _OTHER_BYTES)


def received_name(queue):
    """Return the name that a node decodes from the client's hello."""
    queue.core.connected(0)
    decoder = FrameDecoder()
    decoder.feed(queue.core.output())
    return w.decode_client_hello(decoder.next_frame()).name


@pytest.mark.parametrize(
    "name",
    [5, b"mailer", object(), "mailer\udc80", _LONGEST + "x", "é" * len(_LONGEST)],
    ids=["number", "bytes", "object", "surrogate", "long", "long-in-bytes"],
)
@pytest.mark.parametrize("make", [Client, AsyncClient, TwistedClient])
def test_name_that_no_node_accepts_is_rejected(unreachable_url, make, name):
    with pytest.raises(ValueError, match=r"^name must be valid Unicode text"):
        make(unreachable_url, name=name)


@pytest.mark.parametrize("name", ["é", _LONGEST, UUID(int=1)], ids=["text", "longest", "uuid"])
def test_name_that_a_node_accepts_is_sent(unreachable_url, name):
    assert received_name(AsyncClient(unreachable_url, name=name)) == str(name)


@pytest.mark.parametrize("name", ["", None])
def test_default_name_escapes_an_undecodable_host_name(unreachable_url, monkeypatch, name):
    monkeypatch.setattr(socket, "gethostname", lambda: "pc\udcc7")
    assert received_name(AsyncClient(unreachable_url, name=name)).startswith("pc\\udcc7:")


def test_worker_rejects_an_invalid_name_before_it_starts(unreachable_url, monkeypatch):
    monkeypatch.setattr(launch, "_needs_supervisor", lambda *_: pytest.fail("it has started"))
    arguments = ["work", "--url", unreachable_url, "--name", "\udc80", "mail=json:dumps"]
    result = CliRunner().invoke(main, arguments)
    assert result.exit_code == 2
    assert "name must be valid Unicode text" in result.output
