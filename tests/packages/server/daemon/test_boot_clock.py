"""The boot clock, from which a restarted node continues log time."""

import time

from raftd.server.daemon.service import boot_clock


def test_boot_clock_has_same_id_until_reboot():
    clock = boot_clock()
    assert clock.id
    assert clock.id == boot_clock().id
    assert clock.seconds() >= time.clock_gettime(time.CLOCK_MONOTONIC) - 1
