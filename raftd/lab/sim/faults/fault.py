"""The parameters of a fault."""

import msgspec

from raftd.lab.sim.environment.process import Process


class Fault(msgspec.Struct, frozen=True):
    """The target and the duration of a fault. `process` is None if the node is not running.

    `random_values` come from the plan. The first two determine the node and the
    duration, and the injector derives its remaining choices from the last two.
    """

    node: int
    process: Process | None
    random_values: tuple[int, ...]
    duration_ms: int
