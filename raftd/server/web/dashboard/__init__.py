"""The server side of the dashboard. Its browser code is in `raftd/server/web/page/`.

The page is a static application that makes changes through `/v1` and receives updates through one
event stream. Read `static.py` for the files, `summary.py` for the stream, and then `workers.py` and
`raftd/server/listeners/attention` for parts of its contents.
"""
