"""Example messages."""

from raftd.protocol.wire import client

#: With all fields.
STATUS = client.Status(
    node=1,
    role="leader",
    term=2,
    leader=1,
    commit_index=9,
    applied_index=9,
    nodes=3,
    cluster_id=b"c" * 16,
    cluster="demo",
    pid=4711,
    version="1.0",
    feature_level=1,
    last_index=9,
    match={2: 9, 3: 8},
    log_bytes=1_000,
    log_first_index=3,
    snapshot_index=4,
    snapshot_bytes=500,
    free_bytes=1 << 40,
    is_low_on_disk=False,
    space_is_scarce=False,
    is_draining=True,
    gateways=[(1, 7, True, 2)],
    jobs=(1, 2, 3, 4),
    longest_pause_ms=1.5,
    longest_work_ms=0.5,
    clock_ahead_ms=None,
    is_insecure=False,
)
