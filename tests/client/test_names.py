"""Test the public names of `raftd.client` and `raftd.work`."""

from __future__ import annotations

import inspect

import raftd.client
import raftd.client.errors
import raftd.work


def test_all_names_can_be_imported():
    for name in raftd.client.__all__:
        assert hasattr(raftd.client, name), name
    assert raftd.work.__all__ == ["Dead", "DeadLetter", "Retry", "Snooze"]


def test_errors_have_a_common_base_class():
    for name, error in inspect.getmembers(raftd.client.errors, inspect.isclass):
        assert issubclass(error, raftd.client.RaftdError)
        assert getattr(raftd.client, name) is error


def test_former_names_are_aliases():
    assert raftd.client.Finished is raftd.client.JobResult
    assert raftd.client.OnlyOne is raftd.client.UniquePutResult
    assert raftd.client.Client.leave is raftd.client.Client.detach
    assert raftd.client.Job.when_lost is raftd.client.Job.on_lost
