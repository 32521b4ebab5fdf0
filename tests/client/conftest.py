"""Fixtures for the tests of the clients."""

import socket

import pytest


@pytest.fixture
def unreachable_url():
    """The URL of a port that refuses connections."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"raftd://127.0.0.1:{bound.getsockname()[1]}"
