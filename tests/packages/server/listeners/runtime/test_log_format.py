"""Log lines are escaped, so that their values cannot control a terminal or forge other lines."""

import json

import pytest
from twisted.logger import Logger
from twisted.python import log as older_log
from twisted.python.failure import Failure
from twisted.python.reflect import namedAny
from twisted.python.syslog import SyslogObserver

from raftd.common.passwords import new_token
from raftd.server.listeners.runtime.log_format import as_json, as_text
from raftd.server.tap import Options
from raftd.testing.local_cluster import LocalCluster, wait_for

NAME = "\x1b[31meve\x9b\x7f\r\n\u202e\udce4ü"
ESCAPED = r"\x1b[31meve\x9b\x7f\r\n\u202e\udce4ü"


def event_of(write):
    events = []
    write(Logger("raftd", observer=events.append))
    return events[0]


@pytest.fixture
def event():
    return event_of(lambda log: log.info("user {user} has logged in", user=NAME))


def test_text_has_no_control_characters(event):
    line = as_text(event)
    assert line.endswith(f" [raftd#info] user {ESCAPED} has logged in\n")
    assert line.removesuffix("\n").isprintable()


def test_json_has_escaped_message_and_exact_values(event):
    line = as_json(event)
    assert line.removesuffix("\n").isprintable()
    assert json.loads(line)["message"] == f"user {ESCAPED} has logged in"
    assert json.loads(line)["user"] == NAME


def test_lines_of_traceback_are_escaped_and_indented():
    event = event_of(lambda log: log.failure("it failed", Failure(ValueError(NAME))))
    first, *others = as_text(event).splitlines()
    assert first.endswith("[raftd#critical] it failed")
    assert len(others) > 1
    assert all(line.startswith("\t") and line[1:].isprintable() for line in others)
    traceback = json.loads(as_json(event))["traceback"].split("\n")
    assert len(traceback) > 1
    assert all(map(str.isprintable, traceback))


def test_messages_of_legacy_twisted_log_are_escaped():
    events = []
    older_log.theLogPublisher._publishPublisher.addObserver(events.append)
    try:
        older_log.msg(f"connection of {NAME}")
    finally:
        older_log.theLogPublisher._publishPublisher.removeObserver(events.append)
    (event,) = events
    line = as_text(event)
    assert r"connection of \x1b[31meve\x9b\x7f\r" in line
    assert all(map(str.isprintable, line.removesuffix("\n").split("\n\t")))


@pytest.mark.extended
def test_log_of_node_has_no_control_characters(tmp_path):
    directory = tmp_path / "\x1b[31mred"
    directory.mkdir()
    with LocalCluster(directory, 1) as cluster:
        wait_for(lambda: "is listening on" in cluster.log(1), description="the first line")
        assert r"\x1b[31mred/data/1" in cluster.log(1)
        assert "\x1b" not in cluster.log(1)


@pytest.mark.parametrize("format_event", [as_text, as_json])
@pytest.mark.parametrize("prefix", ["", "\n"])
def test_token_given_as_user_name_is_redacted(format_event, prefix):
    token, host = new_token(), "raftd-" + "a" * 43
    event = event_of(lambda log: log.info("{user} at {host}", user=prefix + token, host=host))
    assert token not in format_event(event)
    assert f"raftd-[redacted] at {host}" in format_event(event)


def test_syslog_has_no_control_characters_and_no_tokens(monkeypatch):
    lines = []
    monkeypatch.setattr(SyslogObserver, "openlog", lambda *_: None)
    monkeypatch.setattr(SyslogObserver, "syslog", lambda self, priority, line: lines.append(line))
    options = Options()
    options.parent = {"syslog": True, "prefix": "raftd"}
    options._configure_log()
    log = Logger("raftd", observer=namedAny(options.parent["logger"])())
    log.info("auth {user} {token}", user=NAME, token=new_token())
    assert lines == [f"[-] auth {ESCAPED} raftd-[redacted]"]
