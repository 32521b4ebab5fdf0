"""The hints in a worker's log of dead jobs."""

import logging

import pytest

from raftd.client.brokers import death_log
from raftd.protocol.wire.policy_document import PolicyDocument

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("tube", "argument"), [("mail", "mail"), ("a;$(b)", "'a;$(b)'")])
def test_suggested_command_quotes_the_tube_for_the_shell(monkeypatch, caplog, tube, argument):
    monkeypatch.setattr(death_log, "request_policy", lambda _, tube, done: done(PolicyDocument()))
    death_log.DeathLog(None, logging.getLogger("worker")).add(death_log.Failure(1, tube, 3, "E"))
    assert f"`raftd tube set {argument} max_attempts=5`" in caplog.text
