"""Click parameter types over `deploy.inputs.values`. Invalid input is a usage error (exit 2)."""

from collections.abc import Callable
from typing import Any, Final, cast

import click

from deploy.inputs import values


class Parsed[T](click.ParamType[T]):
    """A type defined by a parser that raises `ValueError`. `name` is shown in `--help`."""

    def __init__(self, name: str, parse: Callable[[str], T]) -> None:
        self.name = name
        self._parse = parse

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> T:
        """Converts a command-line value with the given parser."""
        return _parse_or_usage_error(self._parse, value, param, ctx)


class Integer(click.IntRange):
    """A `click.IntRange` that also accepts `1,000`."""

    name = "integer"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        """Parses an integer option, and checks its range."""
        return super().convert(
            _parse_or_usage_error(values.parse_integer, value, param, ctx), param, ctx
        )


class Number(click.FloatRange):
    """A `click.FloatRange` that also accepts `1,000`, and refuses `nan` and `inf`."""

    name = "number"

    def parse(self, text: str) -> float:
        """Parses an option's text as a finite number."""
        return values.parse_number(text)

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Parses a numeric option, and checks its range."""
        return super().convert(_parse_or_usage_error(self.parse, value, param, ctx), param, ctx)


class Duration(Number):
    """A duration such as `30s`, converted to `unit`. Bare numbers and the bounds are in `unit`."""

    name = "duration"

    def __init__(
        self,
        unit: values.Unit = "s",
        min: float = 0,
        max: float | None = None,
        min_open: bool = False,
    ) -> None:
        super().__init__(min, max, min_open)
        self._unit = unit

    def parse(self, text: str) -> float:
        """Parses an option's text, such as `30s`, as a duration in the option's unit."""
        return values.parse_duration(text, self._unit)


class Choice(click.Choice[str]):
    """A `click.Choice` that accepts any case and `-` or `_`, and suggests the closest choice."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        """Matches an option value to a choice, ignoring case and separators."""
        return _parse_or_usage_error(
            lambda text: values.parse_choice(text, self.choices), value, param, ctx
        )


def _parse_or_usage_error[T](
    parse: Callable[[str], T],
    value: object,
    param: click.Parameter | None,
    ctx: click.Context | None,
) -> T:
    """Parses a command-line value, and turns a `ValueError` into `click.BadParameter`."""
    try:
        return parse(value) if isinstance(value, str) else cast(T, value)
    except ValueError as problem:
        raise click.BadParameter(str(problem), ctx, param) from problem


def _text(text: str) -> str:
    """Returns an argument as text. Refuses bytes that are invalid in the locale's encoding."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise values.InputError("is not UTF-8; set the terminal's encoding to UTF-8") from None
    return text


AMOUNT: Final = Parsed("amount", values.parse_amount)
DATE: Final = Parsed("date", values.parse_date)
DATETIME: Final = Parsed("datetime", values.parse_datetime)
INTEGER: Final = Parsed("integer", values.parse_integer)
PORT: Final = Integer(0, 65535)
SERVICE: Final = Parsed("service", values.parse_service)
TEXT: Final = Parsed("text", _text)
"""Free text, kept as written."""
IDENTIFIER: Final = Parsed("text", lambda text: values.clean(_text(text)))
"""A key or an ASCII name: trimmed, with full-width characters replaced."""
