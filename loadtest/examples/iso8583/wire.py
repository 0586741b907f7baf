"""The message format: ISO 8583:1987 in ASCII, after a length of two bytes."""

from io import BufferedIOBase

import iso8583
from iso8583.specs import default_ascii

# The library's keys for the fields that this example uses.
TYPE = "t"
AMOUNT = "4"
REFERENCE = "37"
RESPONSE_CODE = "39"
TERMINAL = "41"


def send(line: BufferedIOBase, message: dict[str, str]) -> None:
    """Write one message."""
    encoded, _ = iso8583.encode(message, default_ascii)
    line.write(len(encoded).to_bytes(2) + encoded)
    line.flush()


def receive(line: BufferedIOBase) -> dict[str, str]:
    """Read one message. Raises `ConnectionError` if the peer has hung up."""
    header = line.read(2)
    if len(header) < 2:
        raise ConnectionError("the connection was closed")
    message, _ = iso8583.decode(line.read(int.from_bytes(header)), default_ascii)
    return message
