"""Converts between a message's bytes and its fields, in one acquirer's formats. No I/O.

Importing this module needs the `acquirers` extra. An error names a field, and never its content.
"""

from typing import Any, Final

import iso8583
from iso8583.specs import default_ascii

from node.acquirers.framing import add_length_prefix
from node.acquirers.messages import InvalidMessage
from node.host_profile import NUMERIC_FIELDS, FieldFormat, HostProfile

Fields = dict[str, str]
"""A message's fields by number. The message type is under "t"."""

_BINARY_FIELDS: Final = frozenset({52, 64, 96, 128})
_BINARY_FIELD_BYTES: Final = 8
_PRIVATE_FIELDS: Final = frozenset({*range(52, 66), 93, 96, *range(105, 129)})
"""The fields after 49 whose format differs between hosts. Kessai reads none in a response."""

_CHARSETS: Final = {"ascii": "latin-1", "ebcdic": "cp037"}  # both decode any byte


class FieldTable:
    """The format of every field for one `profile`, as `spec` in the form of pyiso8583."""

    def __init__(self, profile: HostProfile) -> None:
        self.profile = profile
        self.constants: Fields = {
            str(each.number): each.value for each in profile.fields if each.value
        }
        encoding = profile.encoding
        self._charset = _CHARSETS[encoding.text]
        self._uses_bcd = encoding.numbers == "bcd"
        self._uses_hex = encoding.bitmap == "hex"
        bitmap = {"data_enc": self._charset if self._uses_hex else "b"}
        self.spec: dict[str, dict[str, Any]] = {
            "h": dict(default_ascii["h"]),
            "t": {**default_ascii["t"], "data_enc": "b" if self._uses_bcd else self._charset},
            "p": {**default_ascii["p"], **bitmap},
            "1": {**default_ascii["1"], **bitmap},
        }
        for field in (*map(_standard_format, range(2, 129)), *profile.fields):
            self.spec[str(field.number)] = self._build_spec(field)

    def _build_spec(self, field: FieldFormat) -> dict[str, Any]:
        """Define a field for the library, such that one that is not read may hold any data."""
        spec: dict[str, Any] = {
            "data_enc": self._charset,
            "len_enc": "bcd" if self._uses_bcd else self._charset,
            "len_type": (field.prefix + 1) // 2 if self._uses_bcd else field.prefix,
            "max_len": field.length or 10**field.prefix - 1,
        }
        kind: str = field.encoding
        if kind == "standard" and field.number in _BINARY_FIELDS:
            kind = "hex" if self._uses_hex else "binary"
        elif kind == "standard" and field.number in NUMERIC_FIELDS and self._uses_bcd:
            kind = "bcd"
        if kind == "hex":
            spec["max_len"] *= 2
        elif kind == "binary":
            spec["data_enc"] = "b"
        elif kind == "bcd":
            padding = "right_pad" if field.prefix else "left_pad"
            spec |= {"data_enc": "b", "len_count": "nibbles", padding: "0"}
        return spec

    def pack(self, fields: Fields) -> bytes:
        """Encode fields as a frame. Raises `InvalidMessage`."""
        try:
            return add_length_prefix(iso8583.encode(fields, self.spec)[0], self.profile.framing)
        except iso8583.EncodeError as problem:
            field = problem.field
        # Raised outside the handler, because the library's exception holds the whole message.
        raise InvalidMessage(f"field {field} cannot be encoded")

    def unpack(self, message: bytes, *, skips_private: bool = False) -> Fields:
        """Decode a message, without its framing, into fields. Raises `InvalidMessage`.

        With `skips_private`, an error in or after a private field drops that field and the rest.
        """
        try:
            return iso8583.decode(message, self.spec)[0]
        except iso8583.DecodeError as problem:
            decoded, field = problem.doc_dec, problem.field
        except KeyError:  # a field above 128
            decoded, field = {}, "p"
        private = [int(name) for name in decoded if name.isdigit() and int(name) in _PRIVATE_FIELDS]
        if skips_private and private:
            end = max(private)
            return {name: each for name, each in decoded.items() if _number_of(name) < end}
        names = {"t": "the message type", "p": "the bitmap", "1": "the bitmap"}
        raise InvalidMessage(f"it is malformed at {names.get(field, f'field {field}')}")


def _number_of(name: str) -> int:
    """Return a field's number, or 0 for the message type and the primary bitmap."""
    return int(name) if name.isdigit() else 0


def _standard_format(number: int) -> FieldFormat:
    """Return a field's format in ISO 8583:1987."""
    if number in _BINARY_FIELDS:
        return FieldFormat(number, length=_BINARY_FIELD_BYTES)
    standard: dict[str, Any] = default_ascii[str(number)]
    if prefix := standard["len_type"]:
        return FieldFormat(number, prefix=prefix)
    return FieldFormat(number, length=standard["max_len"])
