"""A text in English and Japanese, for pages, reports and notices."""

import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class BilingualText:
    """The same text in both languages. It unpacks as a pair, and its JSON has both field names."""

    en: str
    ja: str

    def __iter__(self) -> Iterator[str]:
        return iter((self.en, self.ja))

    def fill(self, *values: object) -> BilingualText:
        """Fill in the placeholders. A bilingual value gives each language its own text."""
        english = (each.en if isinstance(each, BilingualText) else each for each in values)
        japanese = (each.ja if isinstance(each, BilingualText) else each for each in values)
        return BilingualText(self.en.format(*english), self.ja.format(*japanese))


def same(text: str) -> BilingualText:
    """Wrap a text that needs no translation, such as a name or number."""
    return BilingualText(text, text)


def read_words(file: Path) -> dict[str, BilingualText]:
    """Read a `words.toml`, in which each key has an English and a Japanese text."""
    pairs = tomllib.loads(file.read_text(encoding="utf-8"))
    return {key: BilingualText(*pair) for key, pair in pairs.items()}
