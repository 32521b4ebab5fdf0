"""The `raftd` command.

A command parses its arguments, calls another package, and prints the result. It contains no rules
of the queue and no stored formats. The packages group the commands by topic:

- `jobs`: putting, reserving, finding and changing jobs
- `queue`: tubes, schedules, workers, the console, import and export
- `cluster`: running a node, status, members, the leader and scrubs
- `security`: users, tokens, grants, the audit log and certificates
- `backups`: backup and restore
- `offline`: inspection and repair of a data directory
- `testing`: benchmarks, the simulator, fault tests and the demo
- `support`: shared options, argument types and output, but no commands

`docs.py` shows the manual, and `example.py` the example files.

The rules:

- A command and its options are declared in the file that has its name or the name of its group:
  `raftd log dump` is in `offline/log.py`. The exceptions are `raftd tubes`, in `queue/tube.py`, and
  `raftd jobs`, in `jobs/job.py`. Files with other names hold shared code, or code that is too large
  for the command's file.
- Every start imports all declarations. Commands therefore import large modules (Rich, YAML,
  OpenSSL, Twisted and the state machine) and modules that need Unix only when they run.
  `main.py` disables the commands that the operating system cannot run.
- A command reports a failure by raising an exception. `raftd/common/terminal/diagnostics.py`
  turns it into a message and an exit status.

Read `main.py` first, then `jobs/bury.py` as a small example, then `support/cluster_options.py`,
which turns `--url` and `--config` into a connection.
"""
