"""Track disk damage during a run to decide whether a failed startup is expected."""

#: The kind of damage that affects only entries that are in the snapshot.
COVERED = "covered segment"


class DamageRecord:
    """Damage to one voter's log, vote file and snapshots. The other voters' are left intact."""

    def __init__(self) -> None:
        #: The node with the damaged disk, or None.
        self.node: int | None = None
        #: The kinds of damage since that node last started.
        self.kinds: list[str] = []

    def add(self, node: int, kind: str) -> None:
        self.node = node
        self.kinds.append(kind)

    def repaired(self, node: int) -> None:
        """Clear the damage once `node` has started, because what remains is harmless."""
        if node == self.node:
            self.kinds.clear()

    def find_problem(self, node: int) -> str | None:
        """Check a failed startup. Return a description of the bug, or None if it was expected."""
        if node != self.node or not self.kinds:
            return "reports a corrupted disk although no damage was injected"
        if len(self.kinds) == 1 and self.kinds[0].endswith("vote"):
            return "refuses to start with one corrupted slot of its vote file"
        if set(self.kinds) == {COVERED}:
            return "refuses to start although its snapshot has the damaged entries (I59)"
        return None
