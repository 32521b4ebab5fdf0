"""The functions that apply commands and operations to the queue.

A handler receives the queue, the session and the request. It changes the state and returns a reply,
unless the request has to wait for a job.

Start with `operation_table.py`, which maps each request to its handler and permission.
`request_deduplication.py` ensures that a client session's request is applied only once.
`bulk_puts.py` combines similar puts of a batch. The other modules have the handlers; read
`puts.py`, `job_operations.py` and `time_to_run.py` first.
"""
