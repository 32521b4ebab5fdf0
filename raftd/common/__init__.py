"""Small utilities that several packages share.

Every package can import these modules, including the clients and the packages that perform no I/O.
They therefore import no other part of raftd, and only `system/reactor.py` imports Twisted. Code
that has only one user, or that knows about jobs or Raft, belongs elsewhere.

The modules can be read in any order:

- `errors.py` has the exceptions, and `limits.py` each limit with its unit and its reason.
- `system/` has the interfaces of Linux, and fallbacks for macOS.
- `addresses.py`, `textfile.py` and `yamlfile.py` parse the text that users write.
- `passwords.py` hashes passwords and tokens.
- `clock.py` defines the interfaces that real and simulated clocks implement.
- `note.py` and `histogram.py` carry log messages and measurements out of code that performs no I/O.
  They must remain free of clocks, files and randomness.
- `terminal/`, `exit_signals.py` and `reporting.py` support commands that run in a terminal.
- `slots.py` keeps the attributes of large classes fast.
- `sentry_filter.py` keeps the payloads in raftd's frames out of error reports.
- `new_files.py` keeps commands from overwriting a file.
"""
