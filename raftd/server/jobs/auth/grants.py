"""Match tube names against a user's grants. A denial takes precedence over all other grants."""

from collections.abc import Collection, Container, Iterable

from raftd.protocol.schema.users import ALL_TUBES, Grant, Right


class Patterns:
    """A set of tube name patterns, compiled for repeated matching."""

    __slots__ = ("_exact_names", "_prefix_patterns", "_suffix_patterns")

    def __init__(self, patterns: Iterable[str]) -> None:
        split = [pattern.partition("*") for pattern in patterns]
        self._exact_names = frozenset(first for first, star, _ in split if not star)
        self._prefix_patterns = tuple(first for first, star, last in split if star and not last)
        self._suffix_patterns = [
            (first, last, len(first) + len(last)) for first, star, last in split if star and last
        ]

    def matches(self, tube: str) -> bool:
        """Return whether the name matches one of the patterns."""
        if tube in self._exact_names or tube.startswith(self._prefix_patterns):
            return True
        for first, last, min_length in self._suffix_patterns:
            if tube.startswith(first) and tube.endswith(last) and len(tube) >= min_length:
                return True
        return False

    def overlaps(self, pattern: str) -> bool:
        """Return whether a name can match both `pattern` and one of these patterns."""
        first, star, last = pattern.partition("*")
        if not star:
            return self.matches(pattern)
        ends = [(prefix, "") for prefix in self._prefix_patterns]
        ends += [(prefix, suffix) for prefix, suffix, _ in self._suffix_patterns]
        return any(map(Patterns([pattern]).matches, self._exact_names)) or any(
            (first.startswith(prefix) or prefix.startswith(first))
            and (last.endswith(suffix) or suffix.endswith(last))
            for prefix, suffix in ends
        )


class Tubes:
    """The tubes for which a user has a given permission. Reading a tube includes observing it."""

    __slots__ = ("_denied", "_granted", "_readable")

    def __init__(self, grants: Collection[Grant], right: Right) -> None:
        self._readable: Container[str] = Tubes(grants, Right.READ) if right is Right.OBSERVE else ()
        own = [grant for grant in grants if grant.right is right]
        self._granted = Patterns(grant.tubes for grant in own if not grant.is_denied)
        denied = [grant.tubes for grant in own if grant.is_denied]
        self._denied = Patterns(denied) if denied else None

    def overlaps(self, pattern: str) -> bool:
        """Return whether a grant includes any tube of a pattern."""
        return self._granted.overlaps(pattern)

    def covers(self, pattern: str) -> bool:
        """Return whether one grant includes all tubes of a pattern, and none is denied."""
        is_denied = self._denied is not None and self._denied.overlaps(pattern)
        return self._granted.matches(pattern) and not is_denied

    def __contains__(self, tube: object) -> bool:
        assert isinstance(tube, str)
        is_granted = self._granted.matches(tube) and not (
            self._denied and self._denied.matches(tube)
        )
        return is_granted or tube in self._readable


EVERY_TUBE = Tubes([Grant(Right.READ, ALL_TUBES)], Right.READ)
