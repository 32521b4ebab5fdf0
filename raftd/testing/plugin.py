"""The pytest plugin. Every pytest run imports this file, so it imports raftd only when needed."""

from collections.abc import Iterator

import pytest


@pytest.fixture
def raftd_url(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Run the test within `empty_node`, and return the URL of the node."""
    from raftd.testing.scratch_node import VARIABLES, empty_node

    # `monkeypatch` is undone last. If the test patches a variable too, it would otherwise restore
    # the value from within the block.
    for name in VARIABLES:
        monkeypatch.setenv(name, "")
    with empty_node() as url:
        yield url
