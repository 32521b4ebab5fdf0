"""Django's transactions, for jobs that must be put only after a commit.

This module imports Django only after the application has done so.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Protocol


class Transaction(Protocol):
    """A database connection that is in an `atomic` block."""

    #: The blocks that are open, outermost first.
    atomic_blocks: list[object]

    def on_commit(self, call: Callable[[], None], /) -> None: ...


def find_transactions() -> list[Transaction]:
    """Return the connections of this thread that are in an `atomic` block.

    Django reports no commit of a database without `AUTOCOMMIT`, so such a connection is omitted.
    """
    if (connections := getattr(sys.modules.get("django.db"), "connections", None)) is not None:
        with suppress(Exception):  # missing or invalid settings must fail only the queries
            opened = connections.all(initialized_only=True)
            return [
                each for each in opened if each.in_atomic_block and each.settings_dict["AUTOCOMMIT"]
            ]
    return []


def count_blocks(transactions: list[Transaction]) -> int:
    """Return the number of `atomic` blocks that are open in `transactions`."""
    return sum(len(each.atomic_blocks) for each in transactions)


def call_after_commits(transactions: list[Transaction], call: Callable[[], object]) -> None:
    """Call a function when all `transactions` have committed, or now if there are none.

    A rollback prevents the call, also that of a savepoint that is open now.
    """
    remaining = len(transactions) + 1

    def committed() -> None:
        nonlocal remaining
        remaining -= 1
        if not remaining:
            call()

    for connection in transactions:
        connection.on_commit(committed)
    committed()
