"""The JSON of a body or a result can convert a value, but not lose it."""

import math
import re
from dataclasses import dataclass
from datetime import date
from typing import Any

import pytest
from pydantic import BaseModel, Field, SecretStr, field_serializer

from raftd.client import Refused
from raftd.client.calls.arguments import body


class Login(BaseModel):
    password: SecretStr


class OpenLogin(Login):
    note: None = None
    limit: float = Field(math.inf, exclude=True)

    @field_serializer("password", when_used="json")
    def reveal(self, password):
        return password.get_secret_value()


class Report(BaseModel):
    mean: Any


@dataclass
class Point:
    x: float


@pytest.mark.parametrize(
    ("value", "error"),
    [
        (math.inf, "json is inf"),
        ({"a": [None, math.nan]}, "json['a'][1] is nan"),
        ([Point(-math.inf)], "json[0].x is -inf"),
        (Report(mean=math.nan), "json.mean is nan"),
        ({"login": Login(password="a")}, "json['login'].password is a secret"),
        ([SecretStr("a")], "SecretStr"),
    ],
)
def test_value_that_would_be_lost_is_rejected(value, error):
    with pytest.raises(Refused, match=re.escape(error)):
        body("body", None, value)


@pytest.mark.parametrize(
    ("value", "data"),
    [
        ({7: date(2030, 1, 2), "a": (None, 0.5)}, b'{"7":"2030-01-02","a":[null,0.5]}'),
        (["**********", None, 2**70], b'["**********",null,%d]' % 2**70),
        (OpenLogin(password="a"), b'{"password":"a","note":null}'),
    ],
)
def test_other_values_are_converted(value, data):
    assert body("body", None, value) == data
