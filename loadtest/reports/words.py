"""The English and Japanese text of reports (`words.toml`). Log lines are not translated."""

from collections.abc import Sequence
from pathlib import Path
from typing import Final

from deploy.bilingual import BilingualText, read_words, same
from deploy.clusters.interface import SITE, SWITCH
from deploy.clusters.roles import BETWEEN_SITES, TERMINALS_LINK
from loadtest.drills.faults import FAULTS
from loadtest.evidence.usage import REMEDIES, Limit

TABLE: Final[dict[str, BilingualText]] = {
    **read_words(Path(__file__).with_suffix(".toml")),
    **{name: BilingualText(*kind.words) for name, kind in FAULTS.items()},
}

_RESOLUTIONS: Final = {
    "same key: settled now": "resolved_now",
    "same key: settled before": "resolved_before",
    "same key: refused": "resolved_refused",
    "paid otherwise: reversed": "resolved_reversed",
}


def filled(name: str, *values: object) -> BilingualText:
    """Look up a report text in English and Japanese, and fill in its placeholders."""
    return word(name).fill(*values)


def describe_limit(limit: Limit | None) -> BilingualText:
    """Say why a capacity is only a lower bound, and what to do. None: the run did not record it."""
    return BilingualText(*REMEDIES[limit]) if limit else word("limit_not_recorded")


def fault_label(kind: str, names: str) -> BilingualText:
    """The label of a fault on the comma-separated targets in `names`."""
    found = [_target_label(name) for name in names.split(", ")]
    en, ja = ", ".join(each.en for each in found), "、".join(each.ja for each in found)
    return filled(kind, BilingualText(en, ja))


def _target_label(name: str) -> BilingualText:
    """Return the English and Japanese display name of a process, site, link or network switch."""
    if name == BETWEEN_SITES:
        return BilingualText("the link between the sites", "サイト間回線")
    if name.startswith(TERMINALS_LINK):
        site = name.removeprefix(TERMINALS_LINK)
        return BilingualText(f"the terminals' link of site {site}", f"サイト {site} の端末回線")
    if name.startswith(SWITCH):
        site, _, number = name.removeprefix(SWITCH).partition("/")
        return BilingualText(
            f"switch {number} of site {site}", f"サイト {site} のスイッチ {number}"
        )
    place = name.removeprefix(SITE)
    return same(name) if place == name else BilingualText(f"site {place}", f"サイト {place}")


def label_resolution(stored: str) -> BilingualText:
    """Say how a timeout was resolved, given the label in the history. An unknown one is kept."""
    how = stored.removeprefix("after the load, ")
    if how not in _RESOLUTIONS:
        return same(stored)
    label = word(_RESOLUTIONS[how])
    return label if how == stored else filled("resolved_after_load", label)


def word(name: str) -> BilingualText:
    """Look up a report text in English and Japanese by its key. Raises `KeyError`."""
    return TABLE[name]


def paragraph(sentences: Sequence[BilingualText]) -> BilingualText:
    """Join bilingual sentences, leaving out empty ones."""
    return BilingualText(
        " ".join(s.en for s in sentences if s.en), "".join(s.ja for s in sentences)
    )


def join_words(parts: Sequence[BilingualText], separator: str = ", ") -> BilingualText:
    """Join bilingual names or clauses, with this `separator` in English."""
    return BilingualText(separator.join(p.en for p in parts), "、".join(p.ja for p in parts))


def as_heading(label: BilingualText) -> BilingualText:
    """Begin a label with a capital letter, unless it begins with a name such as p99."""
    is_word = not label.en[1:2].isdigit()
    return BilingualText(label.en[:1].upper() + label.en[1:], label.ja) if is_word else label
