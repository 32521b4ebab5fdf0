"""A member of the cluster: Raft, storage and the state machine in one event loop.

Input from clients, peers, the disk and the clock only records work and schedules a loop iteration.
The iteration then processes all recorded work together, so batches grow with the load. Every node
serves clients in the same way: it sends their commands to the leader, which may be the node itself,
and replies when it applies the committed entries.

Invariants:

- The loop runs in one thread, and iterations do not nest, so the node's state needs no locks.
- The replicated state changes only when a committed entry is applied or a snapshot is installed
  (I20). Even the leader must propose an entry to fire a timer.
- A message that depends on a write is held until the write is durable (I8).
- A batch is resent until it has been applied. If the outcome of a command cannot be determined, its
  connection is closed.
- A linearizable read runs only after the index that the leader confirmed has been applied (I13).
- Work per iteration is bounded, so that client load does not delay heartbeats.
- An exception in the loop terminates the process (R35).

Read the files in this order:

1. `environment.py`, `config.py` and `state.py`: a node's arguments and components.
2. `node.py` and `ticks.py`: the loop and its clock.
3. `gateway/`, `leader/` and `replica.py`: a command's path into the log and back to its client.
4. `linearizable_reads.py` and `admin.py`: requests that are not client commands.
5. `snapshots/`, `bodies/`, `peers/`, `auto_membership/`, `wall_clock.py` and `monitoring/`, in any
   order.
"""
