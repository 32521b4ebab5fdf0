"""The options of a put, declared once for the clients, successors, parents and typed tasks.

Each class lists the options that some methods share, and such a method takes them as
`**options: Unpack[...]`. `to_put` in `puts.py` converts them to the operation.
"""

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from inspect import Parameter, signature
from typing import Any, Literal, TypedDict, cast

from raftd.client.calls.arguments import Key
from raftd.client.retry import Duration
from raftd.protocol.schema.operations import LinkKeys

Until = Literal["deleted", "reserved", "forgotten"]


class JobOptions(TypedDict, total=False):
    """The options of any new job, including a successor."""

    #: The time until the job becomes ready.
    delay: Duration
    #: The time at which the job becomes ready, instead of `delay`. It must have a time zone.
    run_at: datetime | None
    #: The time to run: how long a reservation lasts unless it is renewed. The default is that of
    #: the tube's policy, or 60 seconds.
    ttr: Duration | None
    #: The time to live: the job expires if it has not started within this time.
    ttl: Duration | None
    #: Lower numbers run first. The default is that of the tube's policy, or 65,536.
    priority: int | None
    #: Text that accompanies the job.
    headers: Mapping[str, str] | None
    #: The time after which a running attempt fails. The default is that of the tube's policy.
    time_limit: Duration | None
    #: The job's group. The groups of a tube are served in turn.
    group: str


class KeyedOptions(JobOptions, total=False):
    """The options of a parent or a child."""

    #: An idempotency key: repeating the put returns the id of the original job.
    key: Key | None


class PutOptions(KeyedOptions, total=False):
    """The options of `put` and `put_many`."""

    #: Further tubes, each of which receives a copy in the same atomic operation.
    copy_to: Sequence[str]
    #: Whether to skip the tubes that do not exist.
    only_existing: bool
    #: The id of the parent job that waits for this job.
    parent: int


class _KeyLifetime(TypedDict, total=False):
    #: When the unique key is released: when its job is deleted or dead, or is first reserved.
    #: With "forgotten", a dead job keeps it, and so does an ended job for the tube's `retain_s`.
    until: Until
    #: The maximum time for which the unique key blocks other jobs.
    unique_for: Duration | None


class SuccessorOptions(JobOptions, _KeyLifetime, total=False):
    """The options of a successor."""

    #: A unique key that is free, or that the successor takes over from the deleted job.
    unique: Key


class UniqueOptions(KeyedOptions, _KeyLifetime, total=False):
    """The options of a job with a unique key."""

    #: Whether a waiting job with the unique key receives the body and the options of this put.
    replace: bool
    #: With `replace`, the maximum delay since the first put.
    max_delay: Duration | None


class AllOptions(PutOptions, UniqueOptions, total=False):
    """The options that programs pass, and the fields of the operation that the library sets."""

    unique: Key
    open_ms: int
    is_retry: bool
    link_keys: LinkKeys | None


#: The defaults that signatures show, unless they are None.
_DEFAULTS = {
    "delay": 0,
    "group": "",
    "copy_to": (),
    "only_existing": False,
    "parent": 0,
    "until": "deleted",
    "replace": False,
}


def check_options(options: JobOptions, kind: type[JobOptions]) -> AllOptions:
    """Return a method's keyword arguments. Raises TypeError for one that `kind` does not have."""
    known = kind.__annotations__
    for name in options:
        if name not in known:
            names = ", ".join(known)
            raise TypeError(f"unexpected keyword argument {name!r}; the options are {names}")
    return cast(AllOptions, options)


def show_options[Method: Callable[..., object]](
    kind: type[JobOptions],
) -> Callable[[Method], Method]:
    """Return a decorator that replaces `**options` in a method's signature with those of `kind`.

    Type checkers expand `Unpack` themselves, but `help`, `inspect` and `unittest.mock` do not. The
    method is not wrapped, so it must call `check_options`.
    """
    options = [
        Parameter(
            name,
            Parameter.KEYWORD_ONLY,
            default=_DEFAULTS.get(name),
            annotation=annotation,
        )
        for name, annotation in kind.__annotations__.items()
    ]

    def decorate(method: Any) -> Any:
        declared = signature(method)
        *named, _ = declared.parameters.values()
        method.__signature__ = declared.replace(parameters=[*named, *options])
        return method

    return decorate
