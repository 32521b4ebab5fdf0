"""The path of local clients' commands to the log.

Each connection queues its commands in a channel. The gateway drains the channels into batches,
which are identified by node, incarnation and sequence number. The state machine accepts only the
next batch in the sequence, so resending a batch is always safe (I15).

Read `batches.py` first. `ordered_channel.py` serves connections that expect replies in order, and
`session_channel.py` serves connections that are attached to a client session. `deliveries.py`
records which jobs a connection has sent, and `silence.py` notices when its client stops sending.
`job_waits.py` answers the clients that wait for the end of a job, and `evacuation.py`
disconnects the clients of a node that cannot keep up.
"""
