"""The ids of workers, which a cluster never reuses."""

import re

#: The node, the incarnation of its gateway, and the number of the session. A client session belongs
#: to no node, and has 0 in the first two places.
WorkerId = tuple[int, int, int]

#: Sorts before the ids of all workers.
NO_WORKER: WorkerId = (0, 0, 0)
#: The text form: `NUMBER` for a client session, and `NODE.INCARNATION.NUMBER` for a connection.
WORKER_ID_PATTERN = r"([1-9][0-9]{0,9}\.[0-9]{1,18}\.)?[0-9]{1,18}"


def format_worker_id(id: WorkerId) -> str:
    node, incarnation, number = id
    return f"{node}.{incarnation}.{number}" if node else str(number)


def parse_worker_id(text: str) -> WorkerId:
    """Convert the text form of an id. Raises ValueError."""
    if not re.fullmatch(WORKER_ID_PATTERN, text):
        raise ValueError(f"invalid worker id {text!r}: expected an id from `raftd workers`")
    *_, node, incarnation, number = 0, 0, *map(int, text.split("."))
    return node, incarnation, number
