"""Parses and prints etcd's version numbers."""

import re

Version = tuple[int, ...]


def parse_version(text: str) -> Version:
    """Return the three numbers of a version such as "3.5.16" or "1:3.5.30-2"; () if it has none."""
    match = re.match(r"(?:\d+:)?(\d{1,9})\.(\d{1,9})\.(\d{1,9})", text)
    return tuple(map(int, match.groups())) if match else ()


def format_version(version: Version) -> str:
    """Join the numbers of a version or a series, as in "3.5"."""
    return ".".join(map(str, version))
