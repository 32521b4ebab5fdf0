"""The jobs that the options of `raftd jobs` select for an erasure, and whether a name is known."""

from fnmatch import fnmatchcase
from itertools import chain, takewhile
from typing import Any

from raftd.protocol.schema.search import SearchState
lazy from raftd.client import Client


def erase_found(
    client: Client, tube: str, state: SearchState | None, conditions: dict[str, Any], dry_run: bool
) -> int:
    """Erase the jobs or the records that a search finds, and return their number."""
    found = client.find(tube, state=state or "", **conditions)
    if not (state or conditions["outcome"]):
        found = chain(found, client.find(tube, state="dead", **conditions))
    return client.erase(tube, ids=[job.id for job in found], dry_run=dry_run)


def is_known(client: Client, tube: str) -> bool:
    """Return whether a tube, a dead letter or a record matches a name or a pattern."""
    prefix, star, _ = tube.partition("*")
    before = prefix[:-1]  # the listing starts after this name
    names = (each.tube for each in client.tubes(before)) if star else ()
    if any(fnmatchcase(name, tube) for name in takewhile(lambda n: n.startswith(before), names)):
        return True
    if not star and client.stats(tube) is not None:
        return True
    return any(chain(client.find(tube, state="dead"), client.find(tube, outcome="any")))
