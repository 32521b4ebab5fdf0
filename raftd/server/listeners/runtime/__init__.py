"""Adapters for the reactor and the operating system.

These modules keep the reactor thread responsive, and know nothing about the protocols.

Read `reactor.py` and `ports.py` first. `disk_thread.py` and `snapshot_fork.py` implement the
interfaces through which `raftd/server/storage/` runs blocking work. `garbage_collector.py` and
`log_writer.py` prevent long pauses. The remaining modules are independent helpers.
"""
