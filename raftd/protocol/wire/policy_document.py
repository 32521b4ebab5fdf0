"""The format of tube policies in the API and in files, with times in seconds."""

import re
from datetime import UTC, datetime
from typing import Annotated, Any, Literal, get_args, get_origin

import msgspec
from msgspec import Meta, Struct

from raftd.common.errors import describe_value
from raftd.protocol.schema.policy import THOUSANDTHS, OnExpire, Overflow, Policy, TaskDeclaration
from raftd.protocol.wire.tube_names import TUBE_NAME, TubeName, is_tube_name

_U32 = 0xFFFF_FFFF
_MAX_MS = _U32 * 1000
_MAX_INTEGER = (1 << 53) - 1
#: Maximum number of delays in a backoff.
_MAX_DELAYS = 100
#: Bounds for exponential backoff. They ensure that each delay grows by at least 1 ms.
_MIN_INITIAL_MS = 10
_MIN_FACTOR, _MAX_FACTOR = 1_100, 100_000
#: Bounds for a rate, in jobs per second. The minimum is below one job a year.
_MIN_RATE, _MAX_RATE = 1e-8, 1_000_000
_MAX_BURST = 1_000_000

Seconds = Annotated[float, Meta(ge=0.001, le=_U32)]
_Count = Annotated[int, Meta(ge=1, le=_U32)]
_Total = Annotated[int, Meta(ge=1, le=_MAX_INTEGER)]
_Delay = Annotated[float, Meta(ge=0, le=_U32)]


class Backoff(Struct, forbid_unknown_fields=True):
    """A delay that increases with each failed attempt."""

    initial_s: Annotated[
        float,
        Meta(
            ge=_MIN_INITIAL_MS / 1000,
            le=_U32,
            description="Delay in seconds after the first failed attempt.",
        ),
    ]
    factor: Annotated[float, Meta(ge=_MIN_FACTOR / THOUSANDTHS, le=_MAX_FACTOR / THOUSANDTHS)] = 2.0
    max_s: Annotated[
        float, Meta(ge=_MIN_INITIAL_MS / 1000, le=_U32, description="Maximum delay in seconds.")
    ] = 3_600.0


class PolicyDocument(Struct, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """A tube policy. Omitted limits do not apply."""

    max_attempts: (
        Annotated[_Count, Meta(description="Failed attempts after which a job is dead.")] | None
    ) = None
    backoff: (
        Backoff | Annotated[list[_Delay], Meta(min_length=1, max_length=_MAX_DELAYS)] | None
    ) = None
    dead_letter: (
        Annotated[
            TubeName,
            Meta(description="Tube for dead jobs. If unset, dead jobs are buried in this tube."),
        ]
        | None
    ) = None
    ttl_s: (
        Annotated[Seconds, Meta(description="Maximum time that a job can be ready or delayed.")]
        | None
    ) = None
    on_expire: OnExpire = "discard"
    max_jobs: _Total | None = None
    max_bytes: (
        Annotated[_Total, Meta(description="Maximum total size of the job bodies.")] | None
    ) = None
    overflow: Overflow = "reject"
    rate: (
        Annotated[
            float,
            Meta(
                ge=_MIN_RATE,
                le=_MAX_RATE,
                description="Maximum number of reservations per second.",
            ),
        ]
        | None
    ) = None
    burst: (
        Annotated[
            int,
            Meta(
                ge=1,
                le=_MAX_BURST,
                description="Maximum number of reservations at once. By default, it is just large "
                "enough for nine tenths of `rate`.",
            ),
        ]
        | None
    ) = None
    concurrency: (
        Annotated[_Count, Meta(description="Maximum number of jobs reserved at the same time.")]
        | None
    ) = None
    retain_s: (
        Annotated[
            _Delay,
            Meta(
                description="How long results are kept. 0 discards them. If unset, they are kept "
                "for an hour, and are evicted first."
            ),
        ]
        | None
    ) = None
    default_ttr_s: (
        Annotated[
            float,
            Meta(ge=1, le=_U32, description="Default time to run for new jobs."),
        ]
        | None
    ) = None
    default_priority: (
        Annotated[int, Meta(ge=0, le=_U32, description="Default priority for new jobs.")] | None
    ) = None
    expires_s: (
        Annotated[
            Seconds, Meta(description="Time after which an unused tube is removed with its jobs.")
        ]
        | None
    ) = None
    time_limit_s: (
        Annotated[Seconds, Meta(description="Time after which a running attempt fails.")] | None
    ) = None
    group_concurrency: (
        Annotated[
            _Count, Meta(description="Maximum number of jobs of a group reserved at the same time.")
        ]
        | None
    ) = None
    ordered: Annotated[
        bool, Meta(description="Whether the jobs of a group run one at a time, in order.")
    ] = False
    on_dead: (
        Annotated[
            Literal["continue", "hold"],
            Meta(description="With `ordered`, whether a dead job stops its group. Default: hold."),
        ]
        | None
    ) = None
    max_wait_s: (
        Annotated[Seconds, Meta(description="Time that a job may wait before it needs attention.")]
        | None
    ) = None
    history: Annotated[
        bool, Meta(description="Whether a record of each finished job is kept for `retain_s`.")
    ] = False
    dead_ttl_s: (
        Annotated[Seconds, Meta(description="Time after which a dead job is removed.")] | None
    ) = None


#: Maps each optional limit in `PolicyDocument` to its `Policy` field, unit conversion factor and
#: maximum value. `Policy` stores an omitted limit as 0.
_LIMITS = {
    "max_attempts": ("max_attempts", 1, _U32),
    "ttl_s": ("ttl_ms", 1000, _MAX_MS),
    "max_jobs": ("max_jobs", 1, _MAX_INTEGER),
    "max_bytes": ("max_bytes", 1, _MAX_INTEGER),
    "concurrency": ("concurrency", 1, _U32),
    "retain_s": ("retain_ms", 1000, _MAX_MS),
    "default_ttr_s": ("default_ttr_ms", 1000, _MAX_MS),
    "expires_s": ("expires_ms", 1000, _MAX_MS),
    "time_limit_s": ("time_limit_ms", 1000, _MAX_MS),
    "group_concurrency": ("group_concurrency", 1, _U32),
    "max_wait_s": ("max_wait_ms", 1000, _MAX_MS),
    "dead_ttl_s": ("dead_ttl_ms", 1000, _MAX_MS),
}

_FIELD = re.compile(r" - at `\$\.?([^`]*)`$")
_TYPES = {
    "float": "a number",
    "int": "an integer",
    "str": "a string",
    "bool": "true or false",
    "array": "a list",
    "object": "a mapping",
    "null": "null",
}


def parse_document(value: object) -> PolicyDocument:
    """Parse a policy from decoded JSON or YAML. Raises ValueError if a field is invalid."""
    return convert(value, PolicyDocument)


def convert[Document: Struct](value: object, kind: type[Document]) -> Document:
    """Call `msgspec.convert`. Raises ValueError with a user-friendly message.

    An instance of `kind` is validated too, because its constructor accepts any value.
    """
    if isinstance(value, kind):
        convert(_to_decoded(value), kind)
        return value
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise ValueError(_simplify(str(error), kind, value)) from None


def _to_decoded(value: object) -> object:
    """Return a value from a program's document in the form that a decoder would produce.

    A program can pass 0 or "" for an unset field, 3.0 for an integer, and a time without a zone.
    """
    if isinstance(value, Struct):
        return {
            item.name: _to_decoded(given)
            for item in msgspec.structs.fields(value)
            if (given := getattr(value, item.name)) is not item.default
            and not (item.default is None and given in (0, "", []))
        }
    if isinstance(value, datetime):
        return value if value.tzinfo else value.replace(tzinfo=UTC)
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _simplify(text: str, kind: type[Struct], value: object) -> str:
    """Rewrite a msgspec error as a user-friendly message that starts with the field name."""
    field = _FIELD.search(text)
    prefix, text = (
        (f"{field[1]}: ", text[: field.start()]) if field is not None and field[1] else ("", text)
    )
    if "unknown field" in text and not prefix:
        names = ", ".join(item.encode_name for item in msgspec.structs.fields(kind))
        text = f"{text}; valid fields are {names}"
    if "matching regex" in text:
        text = f"must be {TUBE_NAME}"
    if ", got `" in text and field is not None:
        text += describe_value(value, field[1])
    for name, plain in _TYPES.items():
        text = re.sub(rf"`{name}( \| null)?`", plain, text)
    if "enum value" in text and field is not None:
        text += _describe_choices(kind, field[1])
    return f"{prefix}{text[:1].lower()}{text[1:]}"


def _describe_choices(kind: type[Struct], name: str) -> str:
    """Return the valid values of a field as the end of an error message."""
    for item in msgspec.structs.fields(kind):
        if item.encode_name == name:
            choices = item.type
            while get_origin(choices) is not Literal:  # it can be annotated and optional
                choices = get_args(choices)[0]
            return f"; expected {' or '.join(get_args(choices))}"
    return ""


def to_policy(document: PolicyDocument) -> Policy:
    """Convert a policy to its log format. Raises ValueError if its fields conflict."""
    backoff = document.backoff
    limits: dict[str, Any] = {
        field: round((getattr(document, name) or 0) * factor)
        for name, (field, factor, _) in _LIMITS.items()
    }
    if isinstance(backoff, Backoff):
        limits["backoff_factor"] = round(backoff.factor * THOUSANDTHS)
        limits["backoff_max_ms"] = _to_ms(backoff.max_s)
        backoff = [backoff.initial_s]
    if document.retain_s:  # a short time must not become 0, which means unset
        limits["retain_ms"] = max(1, limits["retain_ms"])
    if document.rate:
        limits["rate"] = _to_thousandths(document.rate)
        if limits["rate"] / THOUSANDTHS != document.rate:
            limits["exact_rate"] = document.rate
    policy = Policy(
        **limits,
        backoff_ms=tuple(map(_to_ms, backoff or ())),
        dead_letter=document.dead_letter or "",
        on_expire=document.on_expire,
        overflow=document.overflow,
        burst=document.burst or 1,
        has_default_burst=bool(document.rate and not document.burst),
        default_pri=document.default_priority,
        is_ordered=document.ordered,
        holds_on_dead=document.on_dead == "hold" if document.on_dead else document.ordered,
        has_history=document.history,
        discards_results=document.retain_s == 0,
    )
    problem = find_policy_problem(policy)
    if problem:
        raise ValueError(problem)
    return policy


class DeclaredPolicy(Struct, frozen=True):
    """The policy that a task has declared last. The task sets the fields named in `options`.

    `digest` identifies the declaration, and `previous_digest` the one that it has replaced.
    """

    policy: PolicyDocument
    options: tuple[str, ...]
    digest: str
    previous_digest: str = ""


class TubePolicy(Struct, frozen=True, omit_defaults=True):
    """A tube's policy. `version` increases each time the policy is set.

    If a task has declared the policy, the fields that differ from `declared` are overrides.
    """

    tube: str
    version: int
    policy: PolicyDocument
    declared: DeclaredPolicy | None = None


def to_tube_policy(
    tube: str, version: int, policy: Policy, declaration: TaskDeclaration | None
) -> TubePolicy:
    declared = None
    if declaration is not None:
        _, *fields = msgspec.structs.astuple(declaration)
        declared = DeclaredPolicy(to_document(declaration.policy), *fields)
    return TubePolicy(tube, version, to_document(policy), declared)


def to_document(policy: Policy) -> PolicyDocument:
    """Return the policy in the format used by the API and policy files."""
    delays = [delay / 1000 for delay in policy.backoff_ms]
    backoff = (
        Backoff(delays[0], policy.backoff_factor / THOUSANDTHS, policy.backoff_max_ms / 1000)
        if policy.backoff_factor
        else None
    )
    limits = {
        name: value if factor == 1 else value / factor
        for name, (field, factor, _) in _LIMITS.items()
        if (value := getattr(policy, field))
    }
    if policy.discards_results:
        limits["retain_s"] = 0.0
    return PolicyDocument(
        **limits,
        backoff=backoff or delays or None,
        dead_letter=policy.dead_letter or None,
        on_expire=policy.on_expire,
        overflow=policy.overflow,
        rate=policy.rate_per_s or None,
        burst=policy.burst if policy.rate and not policy.has_default_burst else None,
        default_priority=policy.default_pri,
        ordered=policy.is_ordered,
        on_dead=("hold" if policy.holds_on_dead else "continue") if policy.is_ordered else None,
        history=policy.has_history,
    )


def _to_ms(seconds: float) -> int:
    return round(seconds * 1000)


def _to_thousandths(per_s: float) -> int:
    """Return a rate in thousandths. It is never 0, which means no limit."""
    return max(1, round(per_s * THOUSANDTHS))


def find_policy_problem(policy: Policy) -> str:
    """Return the validation error for the policy, or "" if it is valid."""
    limits = {
        **{
            name: (getattr(policy, field), maximum) for name, (field, _, maximum) in _LIMITS.items()
        },
        "rate": (policy.rate, _MAX_RATE * THOUSANDTHS),
        "default_priority": (policy.default_pri or 0, _U32),
        "backoff.max_s": (policy.backoff_max_ms, _MAX_MS),
    }
    for name, (number, maximum) in limits.items():
        if not 0 <= number <= maximum:
            return f"{name}: out of range"
    if policy.dead_letter and not is_tube_name(policy.dead_letter):
        return f"dead_letter: must be {TUBE_NAME}"
    if policy.overflow != "reject" and not (policy.max_jobs or policy.max_bytes):
        return "overflow: requires max_jobs or max_bytes"
    if policy.on_expire == "dead_letter" and not policy.dead_letter:
        return "on_expire: requires dead_letter to be set"
    if policy.overflow == "dead_letter_oldest" and not policy.dead_letter:
        return "overflow: requires dead_letter to be set"
    if policy.is_ordered and policy.group_concurrency > 1:
        return "group_concurrency: must be 1 or unset if ordered is set"
    if policy.holds_on_dead and not policy.is_ordered:
        return "on_dead: requires ordered"
    if policy.has_history and not policy.retain_ms:
        return "history: requires retain_s, the time for which the records are kept"
    if policy.discards_results and policy.retain_ms:
        return "retain_s: must be 0 if results are discarded"
    return _find_rate_problem(policy) or _find_backoff_problem(policy)


def _find_rate_problem(policy: Policy) -> str:
    if not 1 <= policy.burst <= _MAX_BURST:
        return f"burst: must be between 1 and {_MAX_BURST:,}"
    if policy.burst > 1 and not policy.rate:
        return "burst: requires rate"
    if policy.has_default_burst and (policy.burst > 1 or not policy.rate):
        return "has_default_burst: requires rate, and a burst of 1"
    if not policy.exact_rate:
        return ""
    if not _MIN_RATE <= policy.exact_rate <= _MAX_RATE:
        return "rate: out of range"
    if policy.rate != _to_thousandths(policy.exact_rate):
        return "rate: must be exact_rate in thousandths"
    if policy.burst / policy.exact_rate > _U32:
        return f"burst: must be at most {int(policy.exact_rate * _U32):,} at this rate"
    return ""


def _find_backoff_problem(policy: Policy) -> str:
    delays = policy.backoff_ms
    if len(delays) > _MAX_DELAYS or not all(0 <= delay <= _MAX_MS for delay in delays):
        return f"backoff: must have at most {_MAX_DELAYS} delays of 0 to {_U32:,} s"
    if not policy.backoff_factor:
        return "backoff.max_s: requires a factor" if policy.backoff_max_ms else ""
    if (
        len(delays) != 1
        or delays[0] < _MIN_INITIAL_MS
        or not _MIN_FACTOR <= policy.backoff_factor <= _MAX_FACTOR
    ):
        return "backoff: requires initial_s of at least 0.01 s and a factor of 1.1 to 100"
    if policy.backoff_max_ms < delays[0]:
        return "backoff.max_s: must not be less than initial_s"
    return ""
