"""Strategies for annotations, and for the values that each annotation admits.

A type is generated as a `Shape`, and its values as `Sample`s. Independently of raftd, a sample
records the value that must arrive, or that the sender must get an error.
"""

import dataclasses
import math
from collections import OrderedDict, deque
from collections.abc import Mapping, Sequence
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from fractions import Fraction
from functools import partial
from ipaddress import IPv4Address, IPv6Network
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Any, Literal, NamedTuple, NewType, Self, TypedDict, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import pydantic
from hypothesis import strategies as st
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, HttpUrl, RootModel, SecretStr

T = TypeVar("T")


class Sample(NamedTuple):
    sent: Any
    expected: Any
    is_rejected: bool = False


@dataclasses.dataclass
class Shape:
    kind: Any
    samples: st.SearchStrategy[Sample] = dataclasses.field(repr=False)


# -- the classes of applications and of their libraries ---------------------------------------


class SafeString(str):
    """Like the output of Django's templates."""

    def __str__(self):
        return self


class LazyString:
    """Like Django's lazy strings, this has the methods of `str` but not its type."""

    def __init__(self, text):
        self._text = text

    def casefold(self):
        return self._text.casefold()

    def __str__(self):
        return self._text


class Float64(float):
    """Like NumPy's."""


class Int64:
    """Like NumPy's, this is not a subclass of `int`."""

    __module__ = "numpy"
    dtype = type("dtype", (), {"kind": "i"})

    def __init__(self, number):
        self.tolist = lambda: number


class FakeDatetime(datetime):
    """Like freezegun's."""

    @classmethod
    def copy(cls, value):
        return cls(*value.timetuple()[:6], value.microsecond, value.tzinfo, fold=value.fold)


Color = Enum("Color", {"RED": "red", "BLUE": "blue"})
Size = StrEnum("Size", ["SMALL", "LARGE"])
Level = IntEnum("Level", ["LOW", "HIGH"])


class Card(BaseModel):
    kind: Literal["card"] = "card"
    last_digits: str = Field(alias="lastDigits")
    note: str = Field(None, max_length=80)


class Customer(BaseModel):
    user_id: int = Field(0, serialization_alias="userId")


class Order(BaseModel):
    model_config = ConfigDict(use_enum_values=True, extra="forbid")
    size: Size = Size.SMALL
    coupon: str = Field("", min_length=4)
    items: list[int] = Field(default_factory=list, min_length=1)

    @pydantic.computed_field
    def count(self) -> int:
        return len(self.items)


class Login(BaseModel):
    password: SecretStr

    def __eq__(self, other):
        return True


class Draft(BaseModel):
    text: str = Field("", exclude=True)
    tags: list[str] = Field([], exclude=True)
    scores: dict[str, int] = Field({}, exclude=True)
    attachment: Any = Field(None, exclude=True)


DRAFTS = Draft(text="a"), Draft(tags=["a"]), Draft(scores={"a": 1}), Draft(attachment=Draft())


class Price(BaseModel):
    cents: Annotated[int, AfterValidator(lambda amount: amount * 100)]


@dataclasses.dataclass
class Tree:
    children: list[Tree]


class Imported(BaseModel):
    user_id: int | None = Field(None, validation_alias="userId")
    city: str = Field("", validation_alias=pydantic.AliasPath("address", "city"))


class Patch(BaseModel):
    name: str | None = None
    email: str | None = None


class UrgentPatch(Patch):
    pass


@dataclasses.dataclass
class Paid:
    cents: int


@dataclasses.dataclass
class Refund(Paid):
    reason: str = ""


@dataclasses.dataclass
class Declined:
    code: UUID


@dataclasses.dataclass
class Chain:
    parent: Self | None


@dataclasses.dataclass
class Box[T]:
    content: T


# -- leaves -----------------------------------------------------------------------------------


def intact(kind, values, *disguises):
    """Return the shape of values that arrive as they are, also if they are sent in a disguise."""
    disguise = st.sampled_from([lambda value: value, *disguises])
    return Shape(kind, st.builds(lambda value, wrap: Sample(wrap(value), value), values, disguise))


def rejected(kind, *values):
    return Shape(kind, st.sampled_from([Sample(value, value, True) for value in values]))


def one_of(kind, *values):
    return intact(kind, st.sampled_from(values))


def converted(kind, sent, expected):
    return Shape(kind, st.just(Sample(sent, expected)))


TEXTS = st.text(st.characters(codec="utf-8"), max_size=4)
INTEGERS = st.integers(-(2**63), 2**63)
FLOATS = st.floats(allow_nan=False, allow_infinity=False)
BERLIN = ZoneInfo("Europe/Berlin")
REPEATED_HOUR = [datetime(2030, 10, 27, 2, 30, tzinfo=BERLIN, fold=fold) for fold in (0, 1)]
TIMES = st.sampled_from(REPEATED_HOUR) | st.datetimes(
    datetime(1980, 1, 1),
    datetime(2100, 1, 1),
    timezones=st.sampled_from([None, UTC, BERLIN, timezone(timedelta(hours=-3.5))]),
)

#: The types that can be keys of a dictionary and members of a set.
KEYS = [
    intact(str, TEXTS, SafeString),
    intact(int, INTEGERS),
    intact(UUID, st.uuids()),
    intact(date, st.dates()),
    intact(datetime, st.sampled_from([REPEATED_HOUR[1], datetime(2030, 1, 2, tzinfo=BERLIN)])),
    intact(Size, st.sampled_from(Size)),
    intact(Path, st.sampled_from(["a.txt", "/srv/é"]).map(Path)),
    intact(IPv4Address, st.ip_addresses(v=4)),
]
SCALARS = [
    *KEYS,
    intact(str, TEXTS, LazyString),
    intact(int, INTEGERS, Int64),
    intact(float, FLOATS, Float64),
    intact(bool, st.booleans()),
    intact(bytes, TEXTS.map(str.encode)),
    intact(datetime, TIMES, FakeDatetime.copy),
    intact(time, st.times()),
    intact(timedelta, st.timedeltas(timedelta(days=-9999), timedelta(days=9999))),
    intact(Decimal, st.decimals(allow_nan=False, allow_infinity=False, places=2)),
    intact(IPv6Network, st.just(IPv6Network("2001:db8::/32"))),
    intact(Color, st.sampled_from(Color)),
    intact(Level, st.sampled_from(Level)),
    intact(Literal["a", 1], st.sampled_from(["a", 1])),
    intact(NewType("UserId", int), INTEGERS),
    intact(int | str | None, INTEGERS | TEXTS | st.none()),
    intact(Any, INTEGERS, Int64),
    intact(Any, TEXTS, SafeString, LazyString),
    converted(str, Size.SMALL, "small"),
    converted(str, UUID(int=7), str(UUID(int=7))),
    converted(str, Path("a.png"), "a.png"),
    converted(list[int], (1, 2), [1, 2]),
    converted(Any, {"a": (1, None)}, {"a": [1, None]}),
    one_of(Paid | Declined | None, Paid(1), Declined(UUID(int=7)), None),
    rejected(float | None, math.nan, -math.inf, Float64("nan")),
    rejected(Any, math.inf, Decimal(1), UUID(int=7), b"a", {7: "a"}, {1}, Paid(1), Color.RED),
    rejected(dict[str, Any], *({"a": value} for value in (*REPEATED_HOUR, Path("a"), date.min))),
    rejected(str, b"text", Decimal(1), date.min),
    rejected(Paid, Refund(1)),
]
if not pydantic.VERSION.startswith("2.0."):  # which rejects these annotations
    SCALARS += [
        intact(Fraction, st.fractions()),
        one_of(Tree, Tree([Tree([])])),
        one_of(Chain, Chain(Chain(None))),
        rejected(BaseModel, Card(lastDigits="")),
    ]
MODELS = [
    one_of(Card, Card(lastDigits="4242"), Card(lastDigits="", note="a")),
    one_of(Customer, Customer(user_id=7)),
    one_of(Imported, Imported(userId=7), Imported(address={"city": "Rome"})),
    one_of(Order, Order(size="small"), Order(size="large", coupon="SALE", items=[1])),
    one_of(Patch, Patch(), Patch(name="Ada"), Patch(name="Ada", email=None)),
    one_of(Draft, Draft()),
    one_of(HttpUrl, HttpUrl("https://example.com/")),
    rejected(Login, Login(password="secret")),
    rejected(Draft, *DRAFTS),
    rejected(Price, Price(cents=1)),
    rejected(Patch, UrgentPatch()),
    rejected(Any, Patch(), Login(password="secret"), SecretStr("secret")),
]

# -- containers -------------------------------------------------------------------------------


def combine(samples, build, build_expected=None):
    return Sample(
        build([sample.sent for sample in samples]),
        (build_expected or build)([sample.expected for sample in samples]),
        any(sample.is_rejected for sample in samples),
    )


def collection(kind, item, *builders):
    lists = st.lists(item.samples, max_size=2)
    return Shape(kind, lists.map(lambda samples: combine(samples, *builders)))


def mapping(origin, key, item, build, build_expected):
    def to_sample(entries):
        pairs = [combine(entry, tuple) for entry in entries]
        return combine(pairs, lambda items: build(dict(items)), build_expected)

    entries = st.tuples(key.samples, item.samples)
    lists = st.lists(entries, max_size=2, unique_by=lambda entry: entry[0].expected)
    return Shape(origin[key.kind, item.kind], lists.map(to_sample))


def record(define, first, second, is_sent_as_dict=False):
    """Return the shape of a class with two fields. `define` creates it from their annotations."""
    kind = define({"a": first.kind, "b": second.kind})

    def as_dict(values):
        return dict(zip("ab", values, strict=True))

    def build(values):
        return getattr(kind, "model_construct", kind)(**as_dict(values))

    pairs = st.tuples(first.samples, second.samples)
    sender = as_dict if is_sent_as_dict else build
    return Shape(kind, pairs.map(lambda samples: combine(samples, sender, build)))


def wrapper(kind, item, build):
    return Shape(kind, item.samples.map(lambda one: combine([one], lambda all: build(*all))))


def root_model(item):
    kind = RootModel[list[item.kind]]
    return collection(kind, item, kind.model_construct)


def optional(item):
    return Shape(item.kind | None, item.samples | st.just(Sample(None, None)))


def define_dataclass(fields):
    return dataclasses.make_dataclass("Data", fields.items())


def define_model(fields):
    return pydantic.create_model("Model", **{name: (kind, ...) for name, kind in fields.items()})


def define_typed_dict(fields):
    return TypedDict("Options", fields)


def define_named_tuple(fields):
    return NamedTuple("Pair", fields.items())


#: Each function builds a shape from the shapes of a key and of two items.
CONTAINERS = [
    lambda key, a, b: collection(list[a.kind], a, list),
    lambda key, a, b: collection(tuple[a.kind, ...], a, tuple),
    lambda key, a, b: collection(deque[a.kind], a, deque),
    lambda key, a, b: collection(Sequence[a.kind], a, list),
    lambda key, a, b: collection(frozenset[key.kind], key, frozenset),
    lambda key, a, b: mapping(dict, key, a, dict, dict),
    lambda key, a, b: mapping(Mapping, key, a, MappingProxyType, dict),
    lambda key, a, b: mapping(OrderedDict, key, a, OrderedDict, OrderedDict),
    lambda key, a, b: record(define_dataclass, a, b),
    lambda key, a, b: record(define_dataclass, a, b, is_sent_as_dict=True),
    lambda key, a, b: record(define_model, a, b),
    lambda key, a, b: record(define_typed_dict, a, b),
    lambda key, a, b: record(define_named_tuple, a, b),
    lambda key, a, b: wrapper(Box[a.kind], a, Box),
    lambda key, a, b: root_model(a),
    lambda key, a, b: Shape(Annotated[a.kind, "a note"], a.samples),
    lambda key, a, b: optional(a),
]


def draw_shape(draw, depth):
    if depth == 0:
        return draw(st.sampled_from(SCALARS + MODELS))
    items = draw_shape(draw, depth - 1), draw_shape(draw, draw(st.integers(0, depth - 1)))
    return draw(st.sampled_from(CONTAINERS))(draw(st.sampled_from(KEYS)), *items)


@st.composite
def cases(draw):
    """Generate an annotation, and a sample of it."""
    shape = draw_shape(draw, draw(st.integers(0, 3)))
    return shape.kind, draw(shape.samples)


def describe(value, has_traits=True):
    """Return a value in a form whose equality also compares types, set fields and time zones."""
    inner = partial(describe, has_traits=has_traits)
    if isinstance(value, BaseModel) or dataclasses.is_dataclass(value):
        fields = {name: part for name, part in vars(value).items() if name != "__orig_class__"}
        given = has_traits and getattr(value, "model_fields_set", None)
        return type(value).__name__, inner(fields), given
    if isinstance(value, Mapping):
        return type(value), {inner(key): inner(part) for key, part in value.items()}
    if isinstance(value, list | tuple | deque):
        return type(value), [inner(part) for part in value]
    if isinstance(value, frozenset):
        return frozenset, frozenset(map(inner, value))
    if isinstance(value, datetime):
        return datetime, value.isoformat(), has_traits and getattr(value.tzinfo, "key", None)
    return type(value), value
