"""A value arrives as a direct call would pass it, or its sender gets an error with the remedy."""

import cProfile
import dataclasses
import logging
import math
import pstats
import re
import threading
from collections import Counter, defaultdict, deque, namedtuple
from collections.abc import Collection, Iterable, Sequence
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from random import Random
from time import process_time
from timeit import timeit
from typing import Annotated, Any, Literal
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import dateutil.tz
import msgspec
import pydantic
import pytest
from django.utils.datastructures import MultiValueDict
from django.utils.functional import SimpleLazyObject
from hypothesis import HealthCheck, given, settings
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, SecretStr

from raftd.client import JobResult
from raftd.tasks import App
from raftd.tasks.values.changes import Change
from raftd.tasks.values.converter import Converter
from raftd.testing import make_job
from tests.packages.tasks.generated_values import (
    BERLIN,
    REPEATED_HOUR,
    Box,
    Card,
    Chain,
    Color,
    Customer,
    Declined,
    Draft,
    FakeDatetime,
    Float64,
    Imported,
    Login,
    Order,
    Paid,
    Patch,
    Price,
    Refund,
    SafeString,
    UrgentPatch,
    cases,
    describe,
)


def declare(kind):
    """Return a task that returns its argument, and the list of the arguments that it receives."""
    received = []

    def echo(value):
        received.append(value)
        return value

    echo.__annotations__ = {"value": kind, "return": kind}
    return App("shop").task(echo), received


def run(task, body):
    return task.app.list_handlers()[task.tube](make_job(body))


def send(kind, value):
    task, received = declare(kind)
    run(task, task.encode(value))
    return received[0]


def list_warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")  # of unvalidated models
@settings(max_examples=5 * settings().max_examples, suppress_health_check=[HealthCheck.too_slow])
@given(cases())
def test_value_arrives_or_its_sender_gets_an_error(case):
    kind, (sent, expected, is_rejected) = case
    task, received = declare(kind)
    if is_rejected:
        with pytest.raises(ValueError, match=r"shop\.echo: value.* (is|would) .*; "):
            task.encode(sent)
        return
    result = task.job(1)._to_result(JobResult(1, task.tube, 0, 0, run(task, task.encode(sent))))
    assert describe(received) == describe([expected])
    assert describe(result, has_traits=False) == describe(expected, has_traits=False)


class Meeting(BaseModel):
    start: datetime


class Cash(BaseModel):
    kind: Literal["cash"] = "cash"


class Basket(BaseModel):
    payment: Annotated[Card | Cash, Field(discriminator="kind")]
    day: date = Field(default_factory=date.today)


class Paint(BaseModel):
    model_config = ConfigDict(use_enum_values=True)
    color: Color = Color.RED


class Open(BaseModel, extra="allow"):
    pass


@pydantic.dataclasses.dataclass
class Voucher:
    code: str = Field("", min_length=4)


@dataclasses.dataclass
class Doubled:
    number: int

    def __post_init__(self):
        self.number *= 2


@dataclasses.dataclass
class Payment:
    card: Card | None
    customer: Customer


@attrs.frozen
class Photo:
    path: Path


@dataclasses.dataclass
class Untagged:
    cents: int


@dataclasses.dataclass
class Tagged:
    cents: int
    kind: Literal["tagged"] = "tagged"


class Cached(BaseModel):
    _lock: Any = pydantic.PrivateAttr(default_factory=threading.Lock)
    _hits: int = 0

    def hit(self):
        self._hits += 1
        return self


class Envelope(BaseModel):
    content: BaseModel


class Slot(msgspec.Struct, frozen=True):
    start: datetime


class Archive(msgspec.Struct):
    content: Any


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        *[(Meeting, Meeting(start=start)) for start in REPEATED_HOUR],
        (Meeting, Meeting(start=datetime(2030, 3, 31, 2, 30, tzinfo=BERLIN))),  # a skipped hour
        (Order, Order(size="small")),
        (Card, Card(lastDigits="4242", kind="card")),
        (Voucher, Voucher()),
        (Photo, Photo(Path("a.png"))),
        (Payment, Payment(Card(lastDigits="4242"), Customer(user_id=7))),
        (SafeString, SafeString("<b>")),
        (Float64, Float64(0.5)),
        (deque[UUID], deque([UUID(int=7)])),
        (Iterable[UUID], [UUID(int=7)]),
        (Counter[date], Counter([date(2030, 1, 2)])),
        (Paid | Refund, Refund(1)),
        (Refund | Paid, Paid(1)),
        (dict[str, Paid | Declined | dict[str, int]], {"a": Paid(1), "b": {"euros": 1}}),
        (Box[Paid | Declined], Box(Declined(UUID(int=7)))),
        (Path | str, "a"),
        (Chain, Chain(Chain(None))),
        (Tagged | Untagged, Untagged(1)),
    ],
)
def test_value_arrives_with_its_class(kind, value):
    assert describe(send(kind, value)) == describe(value)


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (str, Path("a.png"), "a.png"),
        (Any, SimpleLazyObject(lambda: "text"), "text"),
        (float, 1, 1.0),
        (tuple[int, ...], [1], (1,)),
        (Meeting, {"start": "2030-01-02T00:00:00"}, Meeting(start=datetime(2030, 1, 2))),
        (FakeDatetime, datetime(2030, 1, 2), FakeDatetime(2030, 1, 2)),
        (timedelta, type("Duration", (timedelta,), {})(-1, 2, 3), timedelta(-1, 2, 3)),
        (Sequence[int], range(2), [0, 1]),
        (Collection[int], {"a": 1}.values(), [1]),
        (Paint, Paint(), Paint(color="red")),
        (Iterable[str | UUID], ["a"], ["a"]),
        (Iterable[str], ["a", None], ["a", None]),
    ],
)
def test_value_arrives_as_the_class_in_the_annotation(kind, value, expected):
    received = send(kind, value)
    assert (type(received), received) == (type(expected), expected)


def test_zone_survives_in_a_struct_and_in_a_time_of_day():
    assert send(Slot, Slot(REPEATED_HOUR[1])).start.tzinfo is BERLIN
    assert send(time, time(9, tzinfo=BERLIN)).tzinfo is BERLIN


def test_zone_of_dateutil_survives():
    start = datetime(2026, 7, 1, 9, tzinfo=dateutil.tz.gettz("Europe/Berlin"))
    assert send(datetime, start) + timedelta(days=180) == start + timedelta(days=180)


class Upload(BaseModel):
    data: bytes


@pytest.mark.parametrize(
    ("kind", "value", "remedy"),
    [
        (Any, type("ReturnList", (list,), {})([1]), "ReturnList; convert it with list()"),
        (dict, MultiValueDict({"b": ["3"]}), "each key; convert it with .dict()"),
        (list[str], {"a": 1}.keys(), "dict_keys; convert it with list()"),
        (Upload, Upload(data=b"\xff"), "value.data is not UTF-8 text; use `Base64Bytes`"),
        (dict, {"k": "\ud800"}, "value['k'] has a surrogate"),
        (float, Decimal(1), "(Decimal) does not match its annotation as JSON"),
        (date, datetime(2030, 1, 2, 3), "convert it first, or correct the annotation"),
        (datetime, datetime(1890, 1, 1, tzinfo=ZoneInfo("Europe/Berlin")), "convert it to UTC"),
        (
            namedtuple("Row", "id", module="shop"),
            namedtuple("Row", "id", module="db")(1),
            "as shop.Row instead of db.Row; convert it first",
        ),
    ],
)
def test_value_that_must_be_converted_is_rejected_with_that_remedy(kind, value, remedy):
    with pytest.raises(ValueError, match=re.escape(remedy)):
        send(kind, value)


def test_body_that_says_everything_has_no_traits():
    assert declare(Patch)[0].encode(Patch(name="Ada", email=None)).traits == b""
    assert declare(datetime)[0].encode(datetime.now(UTC)).traits == b""


def test_traits_have_the_format_that_later_workers_read():
    task, _ = declare(tuple[list[Patch], dict[str, datetime]])
    assert task.encode(([Patch(name="a")] * 2, {"a": REPEATED_HOUR[0]})).traits == (
        b'{"value":[[1,[[2,{"":["name"]}]]],[1,[[1,[[1,null],[1,"Europe/Berlin"]]]]]]}'
    )


def test_traits_of_a_long_list_are_small():
    patches = [Patch(**{Random(n).choice(["name", "email"]): "a"}) for n in range(5_000)]
    task, received = declare(list[Patch])
    run(task, body := task.encode(patches))
    assert describe(received) == describe([patches])
    assert len(body.traits) < 4_000


@pytest.mark.parametrize("kind", [dict[str, Any], Any, Open])
def test_traits_that_do_not_fit_the_annotation_are_skipped(kind):
    task, received = declare(kind)
    run(task, declare(Meeting)[0].encode(Meeting(start=REPEATED_HOUR[0])))
    assert dict(received[0]) == {"start": "2030-10-27T02:30:00+02:00"}


def test_defaultdict_arrives_with_a_default():
    assert send(defaultdict[str, list[int]], defaultdict(list, a=[1]))["b"] == []


def test_omitting_an_invalid_default_keeps_tags_and_computed_defaults():
    basket = Basket(payment=Card(lastDigits="4242"))
    assert msgspec.json.decode(declare(Basket)[0].encode(basket))["value"] == {
        "payment": {"kind": "card", "lastDigits": "4242"},
        "day": basket.day.isoformat(),
    }


@pytest.mark.parametrize(
    ("kind", "value", "body"),
    [
        (Customer, Customer(user_id=7), b'{"user_id":7}'),
        (Order, Order(), b"{}"),
        (Patch, Patch(name="a"), b'{"name":"a","email":null}'),
        (Meeting, Meeting(start=REPEATED_HOUR[1]), b'{"start":"2030-10-27T02:30:00+01:00"}'),
        (Cached, Cached(), b"{}"),
        (Payment, {"card": None, "customer": {}}, b'{"card":null,"customer":{}}'),
        (Box[bytes], Box(b"\xff"), b'{"content":"/w=="}'),
        (set[str], {UUID(int=0)}, b'["00000000-0000-0000-0000-000000000000"]'),
    ],
)
def test_body_is_that_of_released_versions(kind, value, body):
    assert declare(kind)[0].encode(value) == b'{"value":%s}' % body


def test_model_is_written_under_its_validation_aliases():
    body = declare(Imported)[0].encode(Imported(userId=7))
    assert body == b'{"value":{"userId":7,"address":{"city":""}}}'


@pytest.mark.parametrize(
    ("kind", "value", "path", "remedy", "better"),
    [
        (Any, Decimal(1), "", "Decimal", Decimal),
        (Any, Patch(), "", "Patch", Patch),
        (dict, {"a": b"x"}, "['a']", "dict[str, bytes] if all values are alike", dict[str, bytes]),
        (dict, {7: "tea"}, ".keys()[0]", "dict[int, Any]", dict[int, Any]),
        (list, [UUID(int=7)], "[0]", "list[UUID]", list[UUID]),
        (list[int], {1}, "", "set", set),
        (Path, "a.png", "", "str", str),
        (Box, Box(date.min), ".content", "date", Box[date]),
        (list[Paid], [Paid(1), Refund(1)], "[1]", "list[Paid | Refund]", list[Paid | Refund]),
        (UUID | str, UUID(int=7), "", "UUID alone, in a class that validates its fields", UUID),
        (Path | str, Path("a"), "", "PosixPath", type(Path())),
        (BaseModel, Patch(), "", "Patch", Patch),
        (Annotated[str, AfterValidator(str.lower)], "A", "", "`__init__` that changes it", str),
        (Paid | Untagged, Untagged(1), "", '`kind: Literal["untagged"]`', Tagged | Untagged),
    ],
)
def test_rejection_names_the_place_and_an_annotation_that_works(kind, value, path, remedy, better):
    with pytest.raises(ValueError, match=re.escape(f": value{path} would ")) as caught:
        send(kind, value)
    assert str(caught.value).endswith(remedy)
    assert send(better, value) == value


@pytest.mark.parametrize(
    ("kind", "value", "error"),
    [
        (Box[Login], Box(Login(password="a")), "value.content.password is a secret"),
        (Login, {"password": SecretStr("a")}, "is a secret"),
        (Open, Open(token=SecretStr("a")), "token"),
        (frozenset[SecretStr], {SecretStr("a")}, "value[0] is a secret"),
        (Any, {(1, 2): 3}, "(1, 2) cannot be a key in JSON"),
        (Any, {1: 2, "1": 3}, "value would lose its key 1"),
        (Any, {"a": [object()]}, "value['a'][0] has the class object, which has no JSON form"),
        (list[float], [0.5, math.inf], "value[1] is inf"),
        (Archive, Archive({"mean": math.nan}), "value.content['mean'] is nan"),
        (bytes, "text", "value would arrive as bytes instead of str"),
        (Draft, Draft(tags=["a"]), "value.tags is excluded, but has content"),
        (Cached, Cached().hit(), "value._hits is excluded, but has content"),
        (Envelope, Envelope(content=Patch()), "value.content would lose its fields"),
        (Doubled, Doubled(1), "value.number would arrive with other content"),
        (Paid, {"cents": 1, "reason": "a"}, "value would lose its key 'reason'"),
        (list[Iterable[Cash]], [iter([Cash()])], "value[0] is an iterator"),
    ],
)
def test_rejection_names_the_part_that_cannot_arrive(kind, value, error):
    with pytest.raises(ValueError, match=re.escape(error)):
        declare(kind)[0].encode(value)


@pytest.mark.parametrize(
    ("kind", "value", "is_fatal"),
    [
        (Login, Login(password="a"), True),
        (Price, Price(cents=1), True),
        (Draft, Draft(text="a"), True),
        (Draft, Draft(tags=["a"]), False),
        (Patch, UrgentPatch(), False),
        (Doubled, Doubled(1), False),
        (dict[str, Any], {"a": Decimal(1)}, False),
        (float | None, math.inf, False),
    ],
)
def test_change_is_fatal_if_it_corrupts_a_model(kind, value, is_fatal):
    with pytest.raises(ValueError, match="; ") as caught:
        Converter(kind).encode(value)
    assert (not isinstance(caught.value, Change) or caught.value.is_fatal) == is_fatal


class Tags(BaseModel):
    names: Annotated[list[str], AfterValidator(lambda names: sorted(set(names)))]


def test_items_that_a_validator_would_remove_are_rejected():
    (tags := Tags(names=["b"])).names += ["b", "a"]
    with pytest.raises(ValueError, match=r"value\.names would arrive with other content"):
        send(Tags, tags)


def test_generator_is_a_result_if_the_annotation_reads_it():
    task, _ = declare(Iterable[Cash])
    assert task._codec.encode_result(Cash() for _ in range(1)) == b'[{"kind":"cash"}]'


class Line(BaseModel):
    sku: str
    quantity: int
    price: float
    tags: list[str] = []


@pytest.mark.load
@pytest.mark.timed
def test_models_cost_at_most_twice_what_pydantic_needs_to_write_and_read_them():
    lines = [Line(sku=f"sku-{n}", quantity=n, price=1.5, tags=["a", "b"]) for n in range(100)]
    (task, _), adapter = declare(list[Line]), pydantic.TypeAdapter(list[Line])
    calls = lambda: task.encode(lines), lambda: adapter.validate_json(adapter.dump_json(lines))
    rounds = [[timeit(call, timer=process_time, number=20) for call in calls] for _ in range(50)]
    ours, theirs = map(min, zip(*rounds, strict=True))
    assert ours <= 2 * theirs


@pytest.mark.parametrize("base", [BaseModel, msgspec.Struct])
def test_a_list_of_flat_records_is_compared_without_a_call_for_each(base):
    class Line(base):
        name: str
        price: Decimal

    encode, lines = Converter(list[Line]).encode, [Line(name="tea", price=Decimal(4))] * 1_000
    encode(lines)
    with cProfile.Profile() as profile:
        encode(lines)
    assert pstats.Stats(profile).total_calls < 100
