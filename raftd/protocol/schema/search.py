"""The conditions of a search for jobs."""

from typing import Annotated, Literal

import msgspec

from raftd.protocol.schema.levels import Since, ValuesSince
from raftd.protocol.schema.operations import Headers

#: The states that a search can select, or "" for all.
SearchState = Literal["", "ready", "delayed", "reserved", "buried", "dead", "failed"]
#: The outcomes that a search of a tube's history can select, or "" to search the existing jobs.
SearchOutcome = Literal["", "any", "done", "dead", "cancelled", "expired", "removed"]
#: The name of a tube, or a pattern with one `*`.
TubePattern = Annotated[str, ValuesSince(13, lambda name: "*" in name)]


class Search(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The jobs in `tube`, which can be a pattern, that meet all conditions that are not empty.

    `body` and `error` match a substring in any case. The value of a header must match exactly, and
    must not be empty. The state "dead" selects the dead jobs that are in `tube` or died there.
    `origin` selects the dead jobs that died in that tube. `group` must match exactly, and
    `parent` selects the children of that job that have not ended, or its dead children in a
    search for dead jobs.

    The state "failed" is like "dead", but includes the buried jobs in
    `tube`. `error_kind` is the id of the kind of the last error.

    With an `outcome`, the search reads the tube's history, in order of completion instead of by
    id. `is_newest_first` reverses either order.
    """

    since = 8

    tube: TubePattern
    state: SearchState = ""
    body: str = ""
    error: str = ""
    headers: Headers = ()
    origin: str = ""
    group: str = ""
    parent: int = 0
    error_kind: Annotated[str, Since(9)] = ""
    outcome: Annotated[SearchOutcome, Since(12)] = ""
    is_newest_first: Annotated[bool, Since(12)] = False

    @property
    def includes_dead_letters(self) -> bool:
        return self.state in ("dead", "failed")
