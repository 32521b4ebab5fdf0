"""Time each feature through each interface, against the best way to do the same thing.

    python -m tools.measure_interfaces [--rounds 3] [--list] [PATTERN]...

A *row* compares two *ways*, each on a node of its own, at a usual size and at ten times that. The
ways take turns, and the figure is the median ratio of their CPU time in all processes. A PATTERN
such as `tasks.*` selects rows by name. The inputs are random, and differ in each run.

The rows of Node.js need `npm ci && npm run build` in `clients/node`.

`__main__.py` runs the rounds, and `setup.py` provides the processes of a way. `rows/` has the rows
of each interface. They call the applications in `programs/`, which run in their own processes.
"""
