"""Track disk damage during a run and the failures that it explains."""

from __future__ import annotations


class Damage:
    """Damage to one voter's disk. All other disks are left intact."""

    def __init__(self) -> None:
        #: The node with the damaged disk, or None.
        self.node: int | None = None
        #: The kinds of damage since that node last started.
        self.kinds: list[str] = []

    def add(self, node: int, kind: str) -> None:
        self.node = node
        self.kinds.append(kind)

    def repaired(self, node: int) -> None:
        """Clear the damage once `node` has started, because startup repairs the disk."""
        if node == self.node:
            self.kinds.clear()

    def explain(self, node: int) -> str | None:
        """Describe why the node's refusal to start is a bug, or return None if it is justified."""
        if node != self.node or not self.kinds:
            return "reports a corrupted disk without any damage"
        if len(self.kinds) == 1 and self.kinds[0].endswith("vote"):
            return "refuses to start with one corrupted slot of its vote file"
        return None
