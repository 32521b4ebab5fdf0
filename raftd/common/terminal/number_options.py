"""Types of the command-line options that take a number."""

import math
from typing import Any

import click


class Number(click.FloatRange):
    """A range of floating-point numbers. Unlike its base class, it rejects NaN."""

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        number: float = super().convert(value, param, ctx)
        if math.isnan(number):
            self.fail(f"{value} is not a number.", param, ctx)
        return number


SECONDS = Number(0, 10**9)
