"""Everything that is specific to Linux, with fallbacks for macOS and other POSIX systems.

Only this package and `raftd/lab` may use the interfaces of Linux. A module chooses its
implementation when it is imported. A fallback may lack an optimization or a measurement, but it
must keep every guarantee. macOS is tested by imitation (`tests/packages/common/system`).

The modules can be read in any order:

- `files.py` makes data durable, and creates files that have no name.
- `reactor.py` waits for sockets with Twisted, and `polling.py` without. `sockets.py` sets options.
- `memory.py` and `cgroups.py` measure memory and its limits.
- `processes.py` sets attributes of the current process, and `process_trees.py` ends others.
- `threads.py` interrupts a thread.
- `systemd.py` notifies the service manager.
"""

import sys

IS_LINUX = sys.platform == "linux"
