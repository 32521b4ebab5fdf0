"""The pytest plugin. Every pytest run imports this file, so it imports raftd only when needed."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from raftd.testing.scratch_node import ScratchNode


@pytest.fixture(scope="session")
def _raftd_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ScratchNode]:
    from raftd.testing.scratch_node import ScratchNode

    node = ScratchNode(tmp_path_factory.mktemp("raftd"))
    yield node
    node.close()


@pytest.fixture
def raftd_url(_raftd_node: ScratchNode, monkeypatch: pytest.MonkeyPatch) -> str:
    """Return the URL of an empty raftd node. During the test, $RAFTD_URL and each `App` use it."""
    from raftd.work.startup.application import WorkerApplication

    monkeypatch.setattr(WorkerApplication, "test_url", _raftd_node.url)
    monkeypatch.setenv("RAFTD_URL", _raftd_node.url)
    monkeypatch.delenv("RAFTD_TOKEN", raising=False)  # it belongs to another cluster
    _raftd_node.reset()
    return _raftd_node.url
