"""The HTTP server, its routing and its errors.

An endpoint is a typed function in a route table, and it rejects a request by raising an exception
that becomes a problem document.

Read `site.py`, `routing.py` and `problems.py`, then `exchange.py`, through which endpoints reach
the node. `parser.py` reads requests. `openapi.py` with `schemas.py`, `sse.py` and
`response_head.py` produce specific kinds of output.
"""
