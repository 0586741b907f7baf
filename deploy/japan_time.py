"""Formats Unix milliseconds in Japan Standard Time."""

from datetime import datetime

from kessai_wire.values import JST


def format_jst(at_ms: float, pattern: str = "%Y-%m-%d %H:%M:%S") -> str:
    """Format a time with a `strftime` pattern."""
    return datetime.fromtimestamp(at_ms / 1000, JST).strftime(pattern)


def format_iso(at_ms: float) -> str:
    """Format a time as ISO 8601, with milliseconds and the offset +09:00."""
    return datetime.fromtimestamp(at_ms / 1000, JST).isoformat(timespec="milliseconds")


def local(at_ms: int, form: str = "%Y-%m-%d %H:%M JST") -> str:
    """Format a time for a message, by default to the minute and with its zone."""
    return format_jst(at_ms, form)
