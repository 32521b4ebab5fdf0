"""Test the public names of `raftd.client` and `raftd.work`."""

import inspect
from unittest.mock import Mock

import msgspec
import pytest

import raftd.client
import raftd.client.errors
import raftd.work
from tests.packages.client.core.harness import job

pytestmark = pytest.mark.slow


def test_all_names_can_be_imported():
    for name in raftd.client.__all__:
        assert hasattr(raftd.client, name), name
    assert raftd.work.__all__ == ["Bury", "DeadLetter", "Retry", "Snooze"]


def test_errors_have_a_common_base_class():
    for name, error in inspect.getmembers(raftd.client.errors, inspect.isclass):
        assert issubclass(error, raftd.client.RaftdError)
        assert getattr(raftd.client, name) is error


@pytest.mark.parametrize("name", ["Job", "AsyncJob", "TwistedJob"])
def test_key_of_a_job_is_its_id_and_token(name):
    reservation = Mock(job=msgspec.structs.replace(job(3), token=7))
    assert getattr(raftd.client, name)(Mock(), reservation).key == (3, 7)
