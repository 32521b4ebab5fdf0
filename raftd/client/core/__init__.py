"""The logic that all clients share, without I/O.

The core receives bytes and the current time, and returns the bytes to send. The simulator can
therefore run it unchanged under faults.

Read from the bottom up: `node_choice.py` selects a node, `connection.py` maintains a connection to
it, and `pending_requests.py` carries requests and the waits of `waits.py` across connections.
`leader_shortcut.py` decides when to move to the leader, `leader_search.py` when to leave a node
that is cut off, `uploads.py` how long a large request may take, and `merged_puts.py` which puts
share a request. Each further layer is a subclass of the previous one: `reservations.py` (which uses
`deletes.py`), `subscriptions.py`, and finally `Core` in `core.py`.
"""
