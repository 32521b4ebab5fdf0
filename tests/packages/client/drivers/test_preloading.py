"""Test event loop clients that are created before a fork and started after it."""

import asyncio
import os
import socket
import threading
from unittest.mock import Mock

import pytest
from twisted.internet.testing import MemoryReactorClock

from raftd.client import AsyncClient, TwistedClient, Unreachable

pytestmark = pytest.mark.slow

_URL = "raftd://127.0.0.1:1"


@pytest.fixture
def fork(monkeypatch):
    """Return a function that changes the process id, and returns the new one.

    Only this thread sees it. The thread of another test's client would otherwise block forever.
    """

    def change_pid():
        getpid, thread = os.getpid, threading.get_ident()
        monkeypatch.setattr(os, "getpid", lambda: getpid() + (threading.get_ident() == thread))
        return os.getpid()

    return change_pid


def test_async_client_does_not_share_a_session_with_other_children(fork, monkeypatch):
    """In a shared session, a put would receive the reply to the put of another process."""
    monkeypatch.setattr(AsyncClient, "_connect", Mock())
    queue = AsyncClient(_URL)
    inherited = queue.core.token
    fork()

    async def start():
        async with queue:
            return queue.core.token

    assert asyncio.run(start()) != inherited


@pytest.mark.parametrize("name", ["", "mailer"])
def test_default_name_has_the_id_of_the_process_that_starts_the_client(fork, name):
    queue = TwistedClient(_URL, name=name, reactor=MemoryReactorClock())
    pid = fork()
    queue.startService()
    queue.core.connected(0)
    assert (name or f"{socket.gethostname()}:{pid}").encode() in queue.core.output()


def test_subscription_stops_after_twistd_has_daemonized(fork):
    queue = TwistedClient(_URL, reactor=MemoryReactorClock())
    fork()
    queue.startService()
    jobs, errors = queue.jobs("mail"), []
    jobs.get().addErrback(lambda failure: errors.append(failure.type))
    jobs.stop()
    assert errors == [Unreachable]


def test_subscription_stops_if_the_client_was_started_before_twistd_daemonized(fork):
    reactor = MemoryReactorClock()
    queue = TwistedClient(_URL, reactor=reactor)
    queue.startService()
    inherited = queue.core.token
    fork()
    reactor.advance(1)
    jobs, errors = queue.jobs("mail"), []
    jobs.get().addErrback(lambda failure: errors.append(failure.type))
    jobs.stop()
    assert errors == [Unreachable]
    assert queue.core.token != inherited
