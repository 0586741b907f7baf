"""Converts parsed TOML into msgspec structs, using the parsers of `deploy.inputs.values`.

The struct's annotations select the parser. A number whose key ends in `_s` or `_ms` is a duration.
`Meta(description=...)` states a string's pattern in words for error messages, and
`Meta(extra={"parse": function})` gives a string its own parser. msgspec does the final validation.
"""

import operator
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import date, time
from functools import cache
from typing import Annotated, Any, Final

import msgspec
from msgspec import inspect

from deploy.inputs import values
from deploy.inputs.problems import Problems
from deploy.inputs.toml_text import DottedThousands
from deploy.inputs.values import InputError, did_you_mean, quote

ServiceName = Annotated[
    str,
    msgspec.Meta(
        description='a service, such as "credit"',
        extra={"parse": lambda text: values.parse_service(text).name},
    ),
]
"""A service in any spelling, stored as the name of its `Service` member (`E_MONEY`)."""

_type_info: Final[Callable[[Any], inspect.Type]] = cache(inspect.type_info)
_TIMES: Final[Mapping[type, Callable[[str], object]]] = {
    inspect.DateTimeType: values.parse_datetime,
    inspect.DateType: values.parse_date,
    inspect.TimeType: values.parse_time,
}
_RATES: Final = ("_per_s", "bytes_s", "calls_s")
"""Key endings in which `_s` means "per second": "32M" must not be read as 32 minutes there."""
_BOUNDS: Final = {"ge": "at least", "gt": "more than", "le": "at most", "lt": "less than"}
_EXPECTED: Final[Mapping[type, str]] = {
    inspect.BoolType: "true or false",
    inspect.IntType: "a whole number, such as 3",
    inspect.FloatType: "a number, such as 2.5",
    inspect.StrType: 'text in quotes, such as "abc"',
    inspect.DateTimeType: 'a date and time, such as "2017-05-29 03:00"',
    inspect.DateType: 'a date, such as "2017-05-29"',
    inspect.TimeType: 'a time of day, such as "03:30"',
    inspect.DictType: "a table, such as { key = 1 }",
}


class InvalidKeyError(InputError):
    """An unknown key, or a key with an invalid value. `key` is its dotted path."""

    def __init__(self, message: str, key: str = "") -> None:
        super().__init__(message)
        self.key = key


def unknown_key(table: str, name: str, valid: Collection[str]) -> InvalidKeyError:
    """Build the error for a key that the table at the dotted path `table` may not have."""
    hint = did_you_mean(name, valid) or f"; valid keys: {', '.join(valid) or 'none'}"
    error = _error(table, f"unknown key {quote(name)}{hint}")
    error.key = _join_key_path(table, name)
    return error


def convert[T](raw: object, kind: type[T], key: str = "") -> T:
    """Convert a raw TOML value to a declared type. Raises `InputError` with every bad key."""
    try:
        return msgspec.convert(_coerce(raw, _type_info(kind), key), kind)
    except msgspec.ValidationError as problem:
        reason, _, below = str(problem).partition(" - at `$")
        raise _error((key + below.rstrip("`")).lstrip("."), reason) from problem


def convert_readable[T](raw: object, kind: type[T], dispensable: Collection[str] = ()) -> T | None:
    """Convert what is readable of a table that `convert` rejected, to look for further errors.

    A misspelt key counts as the right one, and other unknown keys are left out. So are invalid
    values under the top-level keys in `dispensable`. Any other invalid value gives None, because
    checks would blame the default that replaced it.
    """
    try:
        return convert(_repair(raw, _type_info(kind), "", dispensable), kind)
    except InputError:
        return None


def _repair(raw: object, shape: inspect.Type, key: str, dispensable: Collection[str]) -> object:
    """Return a copy of a raw TOML value with the changes that `convert_readable` describes."""
    if isinstance(shape, inspect.UnionType):
        options = [each for each in shape.types if not isinstance(each, inspect.NoneType)]
        shape = options[0] if len(options) == 1 else shape
    if isinstance(shape, inspect.CollectionType) and isinstance(raw, list):
        return [_repair(item, shape.item_type, key, dispensable) for item in raw]
    if not (isinstance(shape, inspect.StructType) and isinstance(raw, dict)):
        return raw
    fields = {field.encode_name: field.type for field in shape.fields}
    result = {}
    for given, value in raw.items():
        name = given if given in fields else values.closest(given, fields)
        if not name or (name != given and name in raw):
            continue
        path = _join_key_path(key, name)
        result[name] = _repair(value, fields[name], path, dispensable)
        if path.partition(".")[0] in dispensable:
            try:
                _coerce(result[name], fields[name], path)
            except InputError:
                del result[name]
    return result


def move_alias(table: msgspec.Struct, alias: str, key: str, divisor: float = 1) -> None:
    """Move a number from the field `alias` to `key`, in a struct's `__post_init__`.

    `alias` becomes unset, so it is never stored. Raises `ValueError` if both are given.
    """
    value = getattr(table, alias)
    if value is msgspec.UNSET:
        return
    if getattr(table, key) is not None:
        raise ValueError(f"{alias} and {key} are the same setting; keep one")
    msgspec.structs.force_setattr(table, key, value / divisor)
    msgspec.structs.force_setattr(table, alias, msgspec.UNSET)


def _coerce(raw: object, shape: inspect.Type, key: str) -> object:
    """Converts a raw TOML value to the declared type, recursively."""
    match shape.type if isinstance(shape, inspect.Metadata) else shape, raw:
        case inspect.UnionType() as union, _:
            return _coerce_union(raw, union, key)
        case inspect.StructType() as struct, dict() as table:
            return _coerce_struct(table, struct, key)
        case inspect.DictType(value_type=item), dict() as table:
            entries = ((each, _join_key_path(key, name)) for name, each in table.items())
            return dict(zip(table, _coerce_all(entries, item), strict=True))
        case inspect.CollectionType(item_type=item), (list() | tuple()) as items:
            return _coerce_all(((each, f"{key}[{n}]") for n, each in enumerate(items)), item)
        case inspect.CollectionType(item_type=item), str() | dict():  # one item, without brackets
            return [_coerce(raw, item, key)]
    try:
        return _coerce_scalar(raw, shape, key)
    except ValueError as problem:
        raise _error(key, str(problem)) from problem


def _coerce_all(entries: Iterable[tuple[object, str]], shape: inspect.Type) -> list[object]:
    """Convert raw values, each given with its key, and raise the errors of all of them."""
    problems = Problems()
    result = []
    for raw, key in entries:
        try:  # not `catching`, which would slow down a file with a million values
            result.append(_coerce(raw, shape, key))
        except InputError as problem:
            problems.add(problem)
    problems.raise_if_any()
    return result


def _coerce_struct(
    table: dict[str, object], shape: inspect.StructType, key: str
) -> dict[str, object]:
    """Converts a TOML table's values to a struct's field types, and checks the table's keys."""
    fields = {field.encode_name: field for field in shape.fields}
    result = dict(table)
    problems = Problems()
    misspelt = set()
    for name, raw in table.items():
        if name in fields:
            try:
                result[name] = _coerce(raw, fields[name].type, _join_key_path(key, name))
            except InputError as problem:
                problems.add(problem)
        elif shape.forbid_unknown_fields and name != shape.tag_field:
            problems.add(unknown_key(key, name, fields))
            misspelt.add(values.closest(name, fields))
    for name, field in fields.items():
        # A misspelt key is one mistake, although the right one is then missing too.
        if field.required and name not in table and name not in misspelt:
            expected = _describe_expected_type(field.type, name)
            problems.add(_error(key, f"missing key {name!r}: expected {expected}"))
    problems.raise_if_any()
    return result


def _coerce_union(raw: object, shape: inspect.UnionType, key: str) -> object:
    options = [each for each in shape.types if not isinstance(each, inspect.NoneType)]
    if raw is None or (isinstance(raw, str) and inspect.StrType() in options):
        return raw
    if len(options) == 1:
        return _coerce(raw, options[0], key)
    tagged = {str(each.tag): each for each in options if isinstance(each, inspect.StructType)}
    if len(tagged) > 1 and isinstance(raw, dict):
        field = str(next(iter(tagged.values())).tag_field)
        tag = _coerce(
            raw.get(field, ""), inspect.LiteralType(tuple(tagged)), _join_key_path(key, field)
        )
        return _coerce_struct({**raw, field: tag}, tagged[str(tag)], key)
    for option in sorted(options, key=lambda each: isinstance(each, inspect.CollectionType)):
        try:
            return _coerce(raw, option, key)
        except InputError:
            continue
    raise _error(key, _describe_type_mismatch(raw, shape, key))


def _coerce_scalar(raw: object, declared: inspect.Type, key: str) -> object:
    shape = declared
    if isinstance(shape, inspect.Metadata):
        if isinstance(raw, str) and shape.extra and "parse" in shape.extra:
            raw = shape.extra["parse"](raw)
        shape = shape.type
    if type(shape) in _TIMES:
        return _TIMES[type(shape)](raw.isoformat() if isinstance(raw, date | time) else str(raw))
    match shape:
        case inspect.IntType() | inspect.FloatType():
            if isinstance(raw, str | int | float) and not isinstance(raw, bool):
                return _coerce_number(raw, shape, key)
        case inspect.EnumType() | inspect.LiteralType():
            choices = _choices(shape)
            if raw in choices.values():
                return raw
            return choices[values.parse_choice(str(raw), choices)]
        case inspect.StrType(pattern=pattern):
            # `$` also matches before a final line break.
            if isinstance(raw, str) and re.search(re.sub(r"\$$", r"\\Z", pattern or ""), raw):
                return raw
        case inspect.BoolType():
            if (word := values.clean(str(raw)).lower()) in ("true", "false"):
                return word == "true"
        case inspect.StructType() | inspect.DictType() | inspect.CollectionType():
            if isinstance(raw, msgspec.Struct):
                return raw
        case _:
            return raw
    raise InputError(_describe_type_mismatch(raw, declared, key))


def _coerce_number(raw: str | float, shape: inspect.IntType | inspect.FloatType, key: str) -> float:
    """Converts a TOML number, or text such as `1,000` or `30s`, to an integer or a float."""
    whole = isinstance(shape, inspect.IntType)
    if isinstance(raw, DottedThousands):
        if whole:
            raise InputError(f"{raw:.3f} may be {raw:.0f} or {raw * 1000:.0f}; write one of these")
        number = float(raw)
    elif not isinstance(raw, str):
        number = raw
    elif unit := _duration_unit_of_key(key):
        number = values.parse_duration(raw, unit)
    else:
        number = values.parse_integer(raw) if whole else values.parse_number(raw)
    if not abs(number) <= values.INT64_MAX:  # also true for NaN
        raise InputError(f"expected a number of up to 18 digits, not {quote(raw)}")
    if whole and number != int(number):
        of_unit = f" of {_duration_unit_of_key(key)}" if _duration_unit_of_key(key) else ""
        raise InputError(f"expected a whole number{of_unit}, such as 3, not {quote(raw)}")
    for name, words in _BOUNDS.items():
        bound = getattr(shape, name)
        if bound is not None and not getattr(operator, name)(number, bound):
            raise InputError(f"expected {words} {bound}, not {quote(raw)}")
    return int(number) if whole else number


def _duration_unit_of_key(key: str) -> values.Unit | None:
    """Returns the time unit that a key's `_ms` or `_s` suffix implies; None if not a duration."""
    name = re.sub(r"\[\d+\]$", "", key)
    if name.endswith(_RATES):
        return None
    return "ms" if name.endswith("_ms") else "s" if name.endswith("_s") else None


def _choices(shape: inspect.EnumType | inspect.LiteralType) -> dict[str, object]:
    """Maps each string that a user may write for an enum or literal type to its value."""
    if isinstance(shape, inspect.LiteralType):
        return {str(each): each for each in shape.values}
    return {
        each.value if isinstance(each.value, str) else each.name: each.value for each in shape.cls
    }


def _describe_expected_type(shape: inspect.Type, key: str) -> str:
    match shape:
        case inspect.Metadata():
            described = (shape.extra_json_schema or {}).get("description")
            return described or _describe_expected_type(shape.type, key)
        case inspect.UnionType():
            options = [each for each in shape.types if not isinstance(each, inspect.NoneType)]
            return ", or ".join(_describe_expected_type(each, key) for each in options)
        case inspect.CollectionType():
            return f"a list in which each item is {_describe_expected_type(shape.item_type, key)}"
        case inspect.StructType():
            fields = [each for each in shape.fields if each.required] or shape.fields[:3]
            return f"a table with keys such as {', '.join(each.encode_name for each in fields)}"
        case inspect.EnumType() | inspect.LiteralType():
            return f"one of {', '.join(_choices(shape))}"
        case inspect.IntType() | inspect.FloatType() if _duration_unit_of_key(key):
            return 'a duration, such as "30s"'
    return _EXPECTED.get(type(shape), "a value")


def _describe_type_mismatch(raw: object, shape: inspect.Type, key: str) -> str:
    found = "a table" if isinstance(raw, dict) else "a list" if isinstance(raw, list) else ""
    return f"expected {_describe_expected_type(shape, key)}, not {found or quote(raw)}"


def _join_key_path(key: str, name: str) -> str:
    return f"{key}.{name}" if key else name


def _error(key: str, reason: str) -> InvalidKeyError:
    return InvalidKeyError(f"{key}: {reason}" if key else reason, key)
