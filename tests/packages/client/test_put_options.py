"""The options of a put: their signatures, and their conversion to the operation."""

import asyncio
import inspect
from datetime import UTC, datetime
from unittest.mock import create_autospec

import pytest

from raftd.client import AsyncClient, Client, Successor, TwistedClient
from raftd.client.calls.put_options import AllOptions
from raftd.client.calls.puts import to_put
from raftd.protocol.schema.operations import LinkKeys

METHODS = ["put", "put_many", "put_unique"]
#: A value other than the default for each option, unless 7 is one.
VALUES = {
    "run_at": datetime(2100, 1, 1, tzinfo=UTC),
    "headers": {"a": "b"},
    "copy_to": ["audit"],
    "until": "reserved",
    "link_keys": LinkKeys("results", ("a",)),
}


def convert(**options):
    return to_put("mail", [b""], {"unique": "a", **options})


@pytest.mark.parametrize("name", AllOptions.__annotations__)
def test_each_option_reaches_the_operation(name):
    assert convert(**{name: VALUES.get(name, 7)}) != convert()


@pytest.mark.parametrize("method", METHODS)
def test_signature_shows_the_defaults_that_apply(method):
    parameters = inspect.signature(getattr(Client, method)).parameters.values()
    defaults = {each.name: each.default for each in parameters if each.kind is each.KEYWORD_ONLY}
    del defaults["json"]
    assert "delay" in defaults
    assert convert(**defaults) == convert()


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("name", ["dely", "is_retry"])
@pytest.mark.parametrize("kind", [Client, AsyncClient, TwistedClient])
def test_unknown_option_is_rejected_with_the_known_options(kind, name, method):
    run = asyncio.run if kind is AsyncClient else lambda result: result
    with pytest.raises(TypeError, match=f"keyword argument '{name}'; the options are delay, "):
        run(getattr(kind, method)(None, "mail", **{name: 1}))


def test_twisted_passes_the_type_error_of_a_generator_to_the_errback():
    def read_rows():
        yield {"a": 1}
        raise TypeError("bad row")

    failures = []
    TwistedClient.put_many(None, "mail", json=read_rows()).addErrback(failures.append)
    assert [repr(failure.value) for failure in failures] == ["TypeError('bad row')"]


def test_option_of_another_method_is_rejected():
    with pytest.raises(TypeError, match="keyword argument 'replace'"):
        Client.put(None, "mail", replace=True)
    with pytest.raises(TypeError, match="keyword argument 'copy_to'"):
        Client.put_unique(None, "mail", copy_to=["audit"])
    with pytest.raises(TypeError, match="keyword argument 'key'"):
        Successor("mail", key="a")


def test_mock_of_a_client_checks_the_options():
    client = create_autospec(Client, instance=True)
    client.put("mail", "hello", delay=1)
    with pytest.raises(TypeError, match="dely"):
        client.put("mail", "hello", dely=1)
