"""A text in English and Japanese, for pages, reports and notices."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class BilingualText:
    """The same text in both languages. It unpacks as a pair, and its JSON has both field names."""

    en: str
    ja: str

    def __iter__(self) -> Iterator[str]:
        return iter((self.en, self.ja))


def same(text: str) -> BilingualText:
    """Wrap a text that needs no translation, such as a name or number."""
    return BilingualText(text, text)
