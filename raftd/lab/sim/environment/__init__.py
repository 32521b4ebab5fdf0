"""Simulated time, disks, networks and processes.

These classes implement the interfaces that a node receives as arguments. All activity is a call in
one scheduler, whose clock jumps to the next call, so waiting takes no real time.

Read `scheduler.py`, `disk.py` and `network.py`, then `process.py`, which combines them with a node.
"""
