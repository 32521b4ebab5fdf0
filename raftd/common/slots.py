"""Slots for the classes that each request passes through.

CPython accesses the attributes of an object quickly only if it has at most 30, or if they are
slots. `tests/packages/common/test_slots.py` finds the classes that have outgrown that limit.
"""

from abc import ABCMeta
from typing import Any


class Slotted(ABCMeta):
    """A metaclass that gives a slot to each attribute that the methods of a class assign."""

    def __new__(cls, name: str, bases: tuple[type, ...], namespace: dict[str, Any]) -> Slotted:
        existing = {*namespace, *(name for base in bases for name in dir(base))}
        wanted = (*namespace.get("__static_attributes__", ()), "__dict__", "__weakref__")
        namespace["__slots__"] = [name for name in wanted if name not in existing]
        return super().__new__(cls, name, bases, namespace)
