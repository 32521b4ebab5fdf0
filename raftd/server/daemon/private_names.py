"""The private names of Twisted that a node uses, and their check at startup.

Twisted can rename them in any release. Most are first used when a client connects, so without the
check, all nodes of an upgraded cluster would start, and then fail.
"""

import dis
import inspect
from pkgutil import resolve_name

import twisted
from twisted.internet.pollreactor import PollReactor

from raftd.common.errors import ConfigError
from raftd.common.system.reactor import SystemReactor

#: The version in `constraints.txt`, with which raftd is tested.
TESTED_VERSION = "26.10.0"

#: The reactor of this system, and that of macOS, so that tests on Linux also check the latter.
_REACTORS = (SystemReactor.__bases__[0], PollReactor)
#: The module of raftd, the class of Twisted, and its private or undocumented attributes.
#: `tests/packages/test_private_names.py` checks that this list is complete.
TWISTED_NAMES: list[tuple[str, str, tuple[str, ...]]] = [
    *(
        (module, f"{reactor.__module__}:{reactor.__name__}", names)
        for reactor in _REACTORS
        for module, names in (
            (
                "raftd.server.listeners.runtime.reactor",
                ("_doReadOrWrite", "_selectables", "timeout"),
            ),
            ("raftd.common.system.reactor", ("_poller",)),
        )
    ),
    (
        "raftd.server.listeners.runtime.sockets",
        "twisted.internet.tcp:Connection",
        ("_tempDataBuffer", "_tempDataLen", "dataBuffer", "offset", "writeSomeData"),
    ),
    (
        "raftd.server.listeners.peer.protocol",
        "twisted.application.internet:ClientService",
        ("_log",),
    ),
]


def find_class_names(class_: object) -> set[object]:
    """Return the attributes of a class or module, and the names and keys that its methods use."""
    found: set[object] = set(dir(class_))
    for base in getattr(class_, "__mro__", ()):
        for method in filter(inspect.isfunction, vars(base).values()):
            steps = dis.get_instructions(method)
            found |= {step.argval for step in steps if step.opname.endswith(("_ATTR", "_METHOD"))}
            found |= set(method.__code__.co_consts)
    return found


def find_missing_names(path: str, names: tuple[str, ...]) -> list[str]:
    """Return the full names of the attributes that `path`, a MODULE or MODULE:CLASS, lacks."""
    prefix = path.replace(":", ".")
    try:
        found = find_class_names(resolve_name(path))
    except ImportError, AttributeError:
        return [prefix]
    return [f"{prefix}.{name}" for name in names if name not in found]


def check_twisted() -> None:
    """Raise ConfigError if the installed version of Twisted lacks a name that a node uses."""
    missing = {name for _, path, names in TWISTED_NAMES for name in find_missing_names(path, names)}
    if missing:
        raise ConfigError(
            f"Twisted {twisted.__version__} is incompatible with this version of raftd, because it "
            f"lacks {', '.join(sorted(missing))}. Upgrade raftd, or install the tested version: "
            f"pip install Twisted=={TESTED_VERSION}"
        )
