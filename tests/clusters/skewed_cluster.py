"""Nodes of which one has a wrong wall clock."""

import os

from raftd.testing.local_cluster import LocalNode
from tests.clusters.harness import ProcessCluster
from tests.support import forks

#: Code that Python runs first in the process of the node.
AHEAD = f"""
import time
real = time.time
time.time = lambda: real() + 90
from raftd.common import limits
limits.CLOCK_CHECK_S = {forks.SHORT_INTERVAL_S}
"""


class SkewedCluster(ProcessCluster):
    """A cluster in which the wall clock of node 2 is 90 s ahead."""

    skewed_node = 2

    def start(self, node: int) -> None:
        if node != self.skewed_node:
            super().start(node)
            return
        (self.directory / "ahead").mkdir(exist_ok=True)
        (self.directory / "ahead" / "sitecustomize.py").write_text(AHEAD)
        paths = os.pathsep.join([str(self.directory / "ahead"), os.environ["PYTHONPATH"]])
        environment = {**os.environ, "PYTHONPATH": paths}
        self.running[node] = LocalNode(
            self.find_config(node), node, self.directory / f"{node}.log", env=environment
        )
