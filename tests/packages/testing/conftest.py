"""A node that the tests of `raftd.testing` share."""

import pytest

from raftd.testing.scratch_node import ScratchNode


@pytest.fixture(scope="package")
def node(tmp_path_factory):
    node = ScratchNode(tmp_path_factory.mktemp("scratch"))
    yield node
    node.close()
