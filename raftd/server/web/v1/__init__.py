"""The endpoints of the `/v1` API, one module per resource.

An endpoint converts JSON, with durations in seconds, into requests to the node, and converts the
replies back. Its types and docstring also appear in the OpenAPI document.

Read `router.py` for the list of resources, `base.py` and `types.py` for the shared parts, and then
`put.py` and `jobs.py` for the life of a job. The other modules follow the same pattern.
"""
