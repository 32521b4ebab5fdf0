"""The conditions of a search for jobs."""

from __future__ import annotations

from typing import Literal

import msgspec

from raftd.schema.operations import Headers

#: The states that a search can select, or "" for all.
SearchState = Literal["", "ready", "delayed", "reserved", "buried", "dead"]


class Search(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The jobs in `tube` that meet all conditions that are not empty.

    Case is ignored. `body` and `error` match a substring. A header matches its whole value, or any
    value if it is empty. The state "dead" selects the dead jobs that are in `tube` or died there.
    `origin` selects the dead jobs that died in that tube. `group` must match exactly, and
    `parent` selects the children of that job that have not ended, or its dead children in a
    search for dead jobs.
    """

    since = 8

    tube: str
    state: SearchState = ""
    body: str = ""
    error: str = ""
    headers: Headers = ()
    origin: str = ""
    group: str = ""
    parent: int = 0
