"""The bindings of an exchange, and the report of those that the user may not read."""

import logging
from functools import lru_cache

from raftd.client import Client, internal
from raftd.client.brokers.batches import require, run_steps
from raftd.client.calls import tubes as tube_calls
from raftd.client.calls.rights import ReadRights, read_rights
from raftd.kombu.names import binding_prefix, parse_binding

log = logging.getLogger("raftd.kombu")

#: Sizes of the first and the largest page of bindings. Unrelated tubes fill the last page.
_FIRST_BINDINGS, _MAX_BINDINGS = 16, 1_000


def read_bindings(
    client: Client, exchange: str, timeout_s: float | None
) -> tuple[list[tuple[str, str]], ReadRights]:
    """Return the routing key and queue of each readable binding, and the user's current rights.

    A removed binding's tube exists until all sessions that declared it have ended.
    """
    prefix, limit = binding_prefix(exchange), _FIRST_BINDINGS
    reads = require(tube_calls.tubes(True, prefix, limit), read_rights())
    (tubes, after), rights = run_steps(client, reads, timeout_s=timeout_s)[0]
    while after is not None and after.startswith(prefix):
        limit = min(8 * limit, _MAX_BINDINGS)
        page, after = internal.call(client, tube_calls.tubes(True, after, limit), timeout_s)
        tubes += page
    return [parse_binding(stats.tube) for stats in tubes if stats.tube.startswith(prefix)], rights


@lru_cache(1_024)
def warn_of_hidden_bindings(exchange: str, gap: str) -> None:
    """Log a warning once. `gap` is the result of `ReadRights.find_gap`."""
    log.warning("queues of exchange %r can be missed: %s", exchange, gap)
