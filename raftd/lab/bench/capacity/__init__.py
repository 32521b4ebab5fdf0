"""`raftd bench capacity`: the cost of a large backlog on this machine.

The benchmark fills a three-node cluster with default settings, restarts it, searches it, backs it
up, adds and removes a fourth node, and drains the queue. Each step is in `phases.py`. `load.py`
puts and checks the jobs, and `usage.py` measures memory, disk usage and pauses.
"""

from raftd.lab.bench.capacity.phases import run
from raftd.lab.bench.capacity.usage import measure_disk

__all__ = ["measure_disk", "run"]
