"""Test a client whose session is taken over by another connection."""

import pytest

from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w
from tests.packages.client.core.harness import Peer

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("abandoned", [0, 1, 3])
def test_client_keeps_its_session_once_for_each_abandoned_handshake(abandoned):
    """A node without a quorum can apply a hello after the client has moved to another node."""
    peer = Peer()
    token, kept = peer.core.token, []
    for _ in range(abandoned):
        peer.core.connected(0)
        peer.core.lost(0, "the handshake timed out")
    for epoch in range(1, abandoned + 2):
        peer.attach(epoch)
        assert not peer.core.received(w.encode_response(w.Answer(0, 9, r.TakenOver())), 0)
        peer.core.lost(0, "")
        kept.append(peer.core.token == token)
    assert kept == [True] * abandoned + [False]
