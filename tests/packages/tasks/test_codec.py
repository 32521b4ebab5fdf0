"""The bodies and results of tasks, and the mistakes that a declaration rejects."""

import asyncio
import inspect
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from functools import partial
from textwrap import dedent
from types import ModuleType
from typing import Annotated, Literal, TypeVar
from uuid import UUID

import pytest
from pydantic import BaseModel, BeforeValidator, Field, HttpUrl, SecretStr

from raftd.client import JobResult, ResultGone
from raftd.tasks import App, DeadLetter, current_job
from raftd.testing import make_job

T = TypeVar("T")


class Card(BaseModel):
    kind: Literal["card"] = "card"
    last_digits: str = Field(alias="lastDigits")


class Transfer(BaseModel):
    kind: Literal["transfer"] = "transfer"
    amount: Decimal


class Customer(BaseModel):
    user_id: int = Field(0, serialization_alias="userId")


class Price(BaseModel):
    cents: Annotated[int, BeforeValidator(lambda amount: amount * 100)]


class Login(BaseModel):
    password: SecretStr


class Subscribe(BaseModel):
    user: int


class Unsubscribe(BaseModel):
    user: int


class Renew(Subscribe):
    months: int


class Page[T](BaseModel):
    items: list[T]


class Row(BaseModel):
    """Like a table of SQLModel, this skips validation and has an attribute that is not a field."""

    name: str = ""
    key: UUID | None = None

    def __init__(self, **fields):
        super().__init__()
        vars(self).update(fields, _sa_instance_state=object())


class Connection:
    pass


class Color(Enum):
    RED = "red"


@dataclass
class Parcel:
    sent: datetime
    payment: Card


CARD = Card(lastDigits="4242")


def declare(kind, result=None):
    def echo(value):
        return value

    echo.__annotations__ = {"value": kind, "return": result or kind}
    return App("shop").task(echo)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Card, CARD),
        (Card | Transfer, Transfer(amount=Decimal("1.10"))),
        (list[Annotated[Card | Transfer, Field(discriminator="kind")]], [CARD]),
        (Card | None, None),
        (Customer, Customer(user_id=7)),
        (Row, Row(name="Ada")),
        (Parcel, Parcel(datetime(2030, 1, 2, 3, 4, 5, 6, UTC), CARD)),
        (HttpUrl, HttpUrl("https://example.com/")),
        (dict[UUID, date], {UUID(int=7): date(2030, 1, 2)}),
        (tuple[Decimal, timedelta, Color], (Decimal("0.10"), timedelta(hours=1), Color.RED)),
        (bytes, b"\xff"),
        (str, "text"),
    ],
)
def test_values_survive_as_arguments_and_as_results(kind, value):
    task, received = declare(kind), []
    task._function = lambda value: received.append(value) or value
    result = task.create_handler()(make_job(task.encode(value)))
    returned = task.job(1)._to_result(JobResult(1, task.tube, 0, 0, result))
    assert repr([*received, returned]) == repr([value, value])


def test_body_is_an_object_of_the_given_arguments():
    @App("shop").task
    def pay(card: Card, self: int = 1, *, note="") -> str:
        return note

    assert pay.encode(CARD) == b'{"card":{"kind":"card","lastDigits":"4242"}}'
    assert pay.encode(CARD, self=2, note="é").endswith('},"self":2,"note":"é"}'.encode())
    assert pay.create_handler()(make_job(pay.encode(CARD, note="a"))) == b'"a"'


@pytest.mark.parametrize(
    ("kind", "value"),
    [(int, "1"), (Card, 3), (Annotated[int, Field(gt=0)], 0), (Parcel, {}), (object, print)],
)
def test_invalid_argument_is_rejected_before_the_put(kind, value):
    with pytest.raises(ValueError, match=r"invalid argument 'value' of task shop\.echo"):
        declare(kind).put_sync(value)


@pytest.mark.parametrize(
    ("kind", "value", "path"),
    [
        (list[Price], [Price(cents=5)], r"value\[0\].cents"),
        (Login, Login(password="secret"), "value.password"),
        (SecretStr, SecretStr("secret"), "value"),
    ],
)
def test_model_that_would_arrive_with_other_values_is_rejected(kind, value, path):
    with pytest.raises(ValueError, match=f": {path} (is a secret|would arrive with other content)"):
        declare(kind).encode(value)


@pytest.mark.parametrize(
    ("kind", "value", "error"),
    [
        (Subscribe | Unsubscribe, Unsubscribe(user=1), "as Subscribe instead of Unsubscribe"),
        (tuple[Subscribe | Unsubscribe], (Unsubscribe(user=1),), r"value\[0\] would"),
        (Row, Row(key=UUID(int=7)), "value.key would arrive as str instead of UUID"),
        (Subscribe, Renew(user=1, months=2), r"annotate it as Subscribe \| Renew"),
    ],
)
def test_value_that_would_arrive_as_another_class_is_rejected(kind, value, error):
    with pytest.raises(ValueError, match=error):
        declare(kind).encode(value)


def test_row_that_a_commit_has_unloaded_is_rejected():
    del (row := Row(name="Ada")).name
    with pytest.raises(ValueError, match=r"value\.name is not set"):
        declare(Row).encode(row)


def test_generic_model_needs_no_type_argument():
    assert declare(Page[int]).encode(Page(items=[1])) == b'{"value":{"items":[1]}}'


class Mailer:
    def __call__(self, card: Card, connection: Connection = None) -> Color:
        return Color.RED


def send_mail(connection: Connection, card: Card, *, log: Unknown = None) -> Color:  # noqa: F821
    return Color.RED


@pytest.mark.parametrize("function", [Mailer(), partial(send_mail, object(), log=object())])
def test_callable_object_or_partial_is_a_task(function):
    task = App("shop").task(name="mail")(function)
    assert task.create_handler()(make_job(task.encode(CARD))) == b'"red"'
    with pytest.raises(TypeError, match=r"has no name; use app\.task\(name="):
        App("shop").task(function)


@pytest.mark.parametrize("kind", [Connection, list[Connection], Callable[[], int]])
def test_annotation_without_a_json_form_is_never_retried(kind):
    error = r"task shop\.echo has an unsupported annotation: \w+ has no JSON form"
    with pytest.raises(TypeError, match=error):
        declare(kind).encode([1])
    with pytest.raises(DeadLetter, match=error):
        declare(kind).create_handler()(make_job('{"value": [1]}'))


@pytest.mark.parametrize(
    ("body", "error"),
    [
        ("text", "the body is not a JSON object"),
        ('{"value": "1"}', "invalid argument 'value'"),
        ('{"value": 1, "return": 2}', "has no argument 'return'"),
        ("{}", "missing 1 required"),
    ],
)
def test_body_that_a_newer_worker_may_understand_is_an_ordinary_failure(body, error):
    with pytest.raises((TypeError, ValueError), match=error):
        declare(int).create_handler()(make_job(body))


def test_task_that_is_a_generator_is_not_retried():
    @App("shop").task
    def lazy() -> None:
        yield

    with pytest.raises(DeadLetter, match="generator object that will never be run"):
        lazy.create_handler()(make_job("{}"))


@pytest.mark.parametrize("kind", [Decimal, None])
def test_result_that_does_not_match_its_annotation_is_not_stored(kind):
    task = declare(kind, result=int)
    with pytest.raises(DeadLetter, match=r"its result is invalid: .*Expected `int`"):
        task.create_handler()(make_job(task.encode(kind and kind(1))))


@pytest.mark.parametrize(
    ("kind", "body", "error", "cause"),
    [
        (int, b'"1"', ValueError, "Expected `int`, got `str`"),
        (str, b"sent", ValueError, "JSON is malformed"),
        (Card, b"{}", ValueError, "lastDigits"),
        (int, b"", ResultGone, "has sent no result"),
    ],
)
def test_result_of_another_version_or_language_is_explained(kind, body, error, cause):
    with pytest.raises(error, match=rf"(?s)job 7 of task shop\.echo is done, but .*{cause}"):
        declare(kind).job(7)._to_result(JobResult(7, "shop.echo", 0, 0, body))


@pytest.mark.parametrize(
    ("options", "function", "error"),
    [
        ({"max_attempt": 3}, lambda: 0, "unexpected option 'max_attempt'"),
        ({"max_attempts": 0}, lambda: 0, "invalid option.*max_attempts"),
        ({"name": "a b"}, lambda: 0, "invalid name 'a b'"),
        ({"name": "taken"}, lambda: 0, "two tasks have the tube shop.taken"),
        ({"cron": "0 3 * * *"}, lambda day: 0, "missing a required argument: 'day'"),
        ({}, lambda *days: 0, r"`\*days` cannot be passed by its name"),
        ({}, "name", "'name' is not a function"),
    ],
)
def test_mistake_in_a_declaration_is_raised_at_import(options, function, error):
    app = App("shop")
    app.task(name="taken")(lambda: 0)
    with pytest.raises((TypeError, ValueError), match=error):
        app.task(**{"name": "new", **options})(function)
    assert list(app.list_handlers()) == ["shop.taken"]


@pytest.mark.parametrize("kind", ["Unknown", tuple[Card, Connection]])
def test_unsupported_annotation_is_raised_before_the_first_job(kind):
    with pytest.raises(TypeError, match=r"task shop\.echo has an unsupported annotation"):
        declare(kind).app.list_handlers()


LAZY_ANNOTATIONS = ["from __future__ import annotations", ""]


def import_source(source, monkeypatch):
    monkeypatch.setitem(sys.modules, "shop", module := ModuleType("shop"))
    module.app = App("shop")
    exec(compile(dedent(source), "shop.py", "exec", dont_inherit=True), vars(module))
    return module


@pytest.mark.parametrize("header", LAZY_ANNOTATIONS)
def test_annotation_can_name_a_class_that_follows(header, monkeypatch):
    source = f"""
        {header}
        from dataclasses import dataclass
        @app.task
        def ship(parcel: Parcel) -> Parcel: ...
        @dataclass
        class Parcel:
            inside: Parcel | None"""
    shop = import_source(source, monkeypatch)
    assert shop.ship.encode(shop.Parcel(None)) == b'{"parcel":{"inside":null}}'


@pytest.mark.parametrize("header", LAZY_ANNOTATIONS)
@pytest.mark.parametrize("kind", ["Decimal", "Line"])
def test_name_that_only_a_type_checker_imports_is_explained(header, kind, monkeypatch):
    source = f"""
        {header}
        from typing import TYPE_CHECKING, TypedDict
        if TYPE_CHECKING:
            from decimal import Decimal
        class Line(TypedDict):
            amount: Decimal
        @app.task
        def charge(value: {kind}) -> None: ..."""
    shop = import_source(source, monkeypatch)
    for use in shop.app.list_handlers, lambda: shop.charge.put_sync(1):
        with pytest.raises(TypeError, match=r"shop\.charge .*'Decimal'.*TYPE_CHECKING") as caught:
            use()
        assert caught.value.__context__ is None  # which would triple the traceback


def test_invalid_options_of_a_put():
    with pytest.raises(TypeError, match="unexpected option 'dely'"):
        declare(int).using(dely=1)
    with pytest.raises(TypeError, match="unique cannot be combined"):
        declare(int).using(parent=1).using(unique="a")
    with pytest.raises(TypeError, match="replace requires the option unique"):
        declare(int).using(replace=True, delay=1).put_on_success(1)


def test_direct_call_needs_no_cluster():
    app = App("shop")

    @app.task
    async def count(word: str) -> int:
        """Count."""
        current_job().report_progress(0.5)
        return app.state.count(word)

    with app.using_state("a b a"):
        assert asyncio.run(count("a")) == 2
    with pytest.raises(RuntimeError, match="the lifespan of application shop is not open"):
        asyncio.run(count("a"))
    with pytest.raises(RuntimeError, match="run_tasks"):
        count.put_on_success("a")
    assert (count.__name__, count.__doc__) == ("count", "Count.")
    assert inspect.iscoroutinefunction(count.put)  # FastAPI's background tasks rely on this


@pytest.mark.extended
def test_application_needs_neither_pydantic_nor_a_thread():
    program = """if True:
        import sys, threading
        from raftd.tasks import App
        App("shop").task(name="echo")(lambda value: value).encode(1)
        assert not {"pydantic", "twisted", "click"} & sys.modules.keys()
        assert threading.active_count() == 1"""
    subprocess.run([sys.executable, "-c", program], check=True)


@dataclass
class Order:
    card: Card


@pytest.mark.parametrize(
    ("kind", "value", "problem"),
    [
        (Card, {"password": "hunter2"}, "lastDigits: Field required"),
        (Order, {"card": {"password": "hunter2"}}, "lastDigits: Field required"),
        (list[Literal["card"]], ["hunter2"], r"Invalid enum value - at `\$\[0\]`"),
    ],
)
def test_error_for_an_invalid_argument_does_not_quote_it(kind, value, problem):
    def pay(payment): ...

    pay.__annotations__["payment"] = kind
    handler = App("shop").task(pay).create_handler()
    with pytest.raises(ValueError, match=problem) as caught:
        handler(make_job(json={"payment": value}))
    assert "hunter2" not in str(caught.value)
    assert caught.value.__context__ is None
