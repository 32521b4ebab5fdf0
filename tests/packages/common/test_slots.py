"""The classes that requests pass through must not exceed CPython's limit for fast attributes."""

import pkgutil
from importlib import import_module

from raftd.common.slots import Slotted

MAX_FAST_ATTRIBUTES = 30


def list_classes(package):
    for found in pkgutil.walk_packages(import_module(package).__path__, f"{package}."):
        for value in list(vars(import_module(found.name)).values()):
            if isinstance(value, type) and value.__module__ == found.name:
                yield value


def count_attributes(kind):
    own = [base for base in kind.__mro__ if base.__module__.startswith("raftd.")]
    return len({name for base in own for name in getattr(base, "__static_attributes__", ())})


def test_large_classes_have_slots():
    packages = ("raftd.raft", "raftd.server", "raftd.client.core")
    classes = (kind for package in packages for kind in list_classes(package))
    large = [kind for kind in classes if count_attributes(kind) > MAX_FAST_ATTRIBUTES]
    assert len(large) >= 10
    assert [kind for kind in large if not isinstance(kind, Slotted)] == []


def test_only_assigned_attributes_become_slots():
    class Base(metaclass=Slotted):
        default = 1

        def __init__(self):
            self.first, self.default = 2, 3

    class Derived(Base):
        def __init__(self):
            super().__init__()
            self.first = self.second = 4

    value = Derived()
    assert (Derived.__slots__, vars(value)) == (["second"], {"default": 3})
    assert (value.first, value.second, Derived.default) == (4, 4, 1)
