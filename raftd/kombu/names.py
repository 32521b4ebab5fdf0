"""Tube names for queues and bindings."""

import re

from raftd.client import Refused

_MAX_TUBE_LENGTH = 200


def to_tube(name: str) -> str:
    """Convert a kombu name to a tube name, escaping invalid characters in hexadecimal.

    >>> to_tube("celery@host.pidbox")
    'celery(40)host.pidbox'
    """
    return re.sub(
        rb"^-|[^A-Za-z0-9+/.$_-]", lambda match: b"(%02x)" % match[0][0], name.encode()
    ).decode()


def from_tube(tube: str) -> str:
    """Convert a tube name back to a kombu name.

    >>> from_tube("celery(40)host.pidbox")
    'celery@host.pidbox'
    """
    return re.sub(
        rb"\((..)\)", lambda match: bytes.fromhex(match[1].decode()), tube.encode()
    ).decode()


def binding_prefix(exchange: str, routing_key: str | None = None) -> str:
    """Return the prefix of the tubes that store an exchange's bindings, or those with one key."""
    prefix = f"kombu;{to_tube(exchange)};"
    return prefix if routing_key is None else f"{prefix}{to_tube(routing_key)};"


def binding_tube(exchange: str, routing_key: str, queue: str) -> str:
    """Return the tube that stores a binding. Raises Refused if the names are too long.

    Celery uses a queue's name for all three parts. If it does not fit three times, the last two
    parts are empty.
    """
    tube = binding_prefix(exchange, routing_key) + to_tube(queue)
    if len(tube) > _MAX_TUBE_LENGTH and exchange == routing_key == queue:
        tube = binding_prefix(exchange, "")
    if len(tube) > _MAX_TUBE_LENGTH:
        raise Refused(
            f"cannot bind queue {queue[:_MAX_TUBE_LENGTH]!r}: the names of the exchange, the "
            f"routing key and the queue are {len(tube) - _MAX_TUBE_LENGTH:,} characters too long "
            "in total"
        )
    return tube


def parse_binding(tube: str) -> tuple[str, str]:
    """Return the routing key and the queue of a binding's tube."""
    exchange, routing_key, queue = map(from_tube, tube.split(";")[1:])
    return (routing_key, queue) if queue else (exchange, exchange)


def to_private_name(mailbox: str, owner: str) -> str:
    """Return the name of a mailbox for one connection. It keeps its start and end, for grants.

    >>> to_private_name("celery@host.celery.pidbox", "1f")
    'celery@host.1f.celery.pidbox'
    """
    return mailbox.replace(".", f".{owner}.", 1)
