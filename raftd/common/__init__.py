"""Small utilities that several packages share.

Every package can import these modules, including the clients and the packages that perform no I/O.
They therefore import no Twisted code, and of the rest of raftd only `raftd/errors.py`,
`raftd/limits.py` and `raftd/system`. Code that has only one user, or that knows about jobs or Raft,
belongs elsewhere.

The modules can be read in any order:

- `addresses.py`, `textfile.py` and `yamlfile.py` parse the text that users write.
- `passwords.py` hashes passwords and tokens.
- `clock.py` defines the interfaces that real and simulated clocks implement.
- `note.py` and `histogram.py` carry log messages and measurements out of code that performs no I/O.
  They must remain free of clocks, files and randomness.
- `diagnostics.py`, `number_options.py`, `exit_signals.py`, `console_width.py` and `reporting.py`
  support commands that run in a terminal.
- `new_files.py` and `peer_port.py` keep commands from overwriting a file or a running node's data.
"""
