"""The English and Japanese text of stories and conclusions (`words.toml`)."""

from pathlib import Path
from typing import Final

from deploy.bilingual import BilingualText, read_words

_WORDS: Final = read_words(Path(__file__).with_suffix(".toml"))


def phrase(name: str, *values: object) -> BilingualText:
    """Look up a text, and fill in its placeholders."""
    return _WORDS[name].fill(*values)
