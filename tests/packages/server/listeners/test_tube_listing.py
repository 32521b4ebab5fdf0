"""Test the cost of listing tubes."""

from unittest.mock import MagicMock, Mock

from raftd.protocol.wire.client import TubesRequest
from raftd.server.jobs.machine import StateMachine
from raftd.server.listeners.native.reads import _find_tubes


def test_page_visits_only_its_own_tubes():
    machine, readable = StateMachine(), MagicMock()
    readable.__contains__.return_value = True
    for number in reversed(range(20_000)):
        machine.tube(f"t{number:05}")
    machine.drop_if_unused(machine.tube("t00102"))
    view = Mock(machine=machine, now_ms=0, permissions=Mock(observable=readable))
    found = _find_tubes(view, TubesRequest(1, "t00100", 2))
    assert ([tube.name for tube in found.tubes], found.has_more) == (["t00101", "t00103"], True)
    assert readable.__contains__.call_count == 3
