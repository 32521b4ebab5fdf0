"""The specification has all fields of all events."""

import msgspec
import pytest

from raftd.common.note import Note
from raftd.raft.messages import Configuration
from raftd.raft.ready import Role, RoleChange
from raftd.server.listeners.context import ServerContext
from raftd.server.listeners.event_reporter import EventReporter
from raftd.server.web.v1.router import OTHER_ROUTES

(EVENTS,) = (route.events for route in OTHER_ROUTES if route.path == "/events")


@pytest.mark.parametrize(
    ("name", "report"),
    [
        ("role", lambda reporter: reporter.role_changed(RoleChange(Role.LEADER, 1, 1, ""))),
        ("members", lambda reporter: reporter.members_changed(Configuration(b"", (1,)))),
        ("note", lambda reporter: reporter.message_logged(Note("text"))),
        ("gateway-closed", lambda reporter: reporter.gateway_closed(2)),
        ("gateway-silent", lambda reporter: reporter.gateway_timed_out(2, 3)),
    ],
)
def test_specification_has_all_fields_of_node_events(name, report):
    reporter = EventReporter(1, ServerContext(), lambda configuration: None, lambda: None)
    events = []
    reporter.listeners.append(lambda event, fields: events.append((event, fields)))
    report(reporter)
    ((event, fields),) = events
    assert event == name
    assert list(fields) == list(EVENTS[name].__struct_fields__)
    msgspec.convert(fields, EVENTS[name])
