"""A list that is addressed by log index, because the log of an aged cluster does not start at 1."""

from collections.abc import Iterable, Iterator


class ByIndex[T]:
    """A value for each log index from `first_index` to `last_index`."""

    __slots__ = ("_values", "first_index", "last_index")

    def __init__(self, first_index: int, values: Iterable[T] = ()) -> None:
        self._values = list(values)
        self.first_index = first_index
        self.last_index = first_index + len(self._values) - 1

    def __iter__(self) -> Iterator[T]:
        return iter(self._values)

    def __getitem__(self, index: int) -> T:
        if index < self.first_index:
            raise IndexError(index)
        return self._values[index - self.first_index]

    @property
    def last(self) -> T:
        return self._values[-1]

    def get(self, index: int) -> T | None:
        return self[index] if self.first_index <= index <= self.last_index else None

    def append(self, value: T) -> None:
        self._values.append(value)
        self.last_index += 1

    def truncate(self, last_index: int) -> None:
        """Remove the values after `last_index`."""
        del self._values[max(0, last_index + 1 - self.first_index) :]
        self.last_index = self.first_index + len(self._values) - 1

    def copy_up_to(self, last_index: int) -> ByIndex[T]:
        return ByIndex(self.first_index, self._values[: last_index + 1 - self.first_index])
