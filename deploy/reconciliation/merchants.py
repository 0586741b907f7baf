"""Compares the merchant ids of a daily file with those of the ledger. No I/O."""

from __future__ import annotations

import re
from collections.abc import Iterable

from deploy.inputs.values import clean


def merchant_key(merchant: str) -> str:
    """Return a merchant's id without what a spreadsheet changes in a number."""
    text = clean(merchant)
    digits = text.removesuffix(".0").replace(",", "")
    return digits.lstrip("0") if digits.isdigit() else text


def _have_same_form(first: str, second: str) -> bool:
    """Whether two ids may come from one numbering, such as `SHOP-1` and `SHOP-12`.

    They have letters, digits and separators in the same order. Either their letters are equal, or
    their numbers are about equally long.
    """
    shapes = {re.sub(r"[^\W\d]+", "A", re.sub(r"\d+", "0", each)) for each in (first, second)}
    letters = {re.sub(r"\d", "", each) for each in (first, second)}
    digits = [sum(map(str.isdigit, each)) for each in (first, second)]
    has_same_letters = len(letters) == 1 and any(letters)
    return len(shapes) == 1 and (has_same_letters or abs(digits[0] - digits[1]) <= 1)


def are_own_numbers(pairs: Iterable[tuple[str, str]], in_ledger: Iterable[str]) -> bool:
    """Whether a file has none of the ledger's ids, and one of another form for each merchant.

    `pairs` has the file's id and the ledger's id of the payments that both sides have.
    """
    ours_by_theirs: dict[str, str] = {}
    for pair in pairs:
        theirs, ours = map(merchant_key, pair)
        if _have_same_form(theirs, ours) or ours_by_theirs.setdefault(theirs, ours) != ours:
            return False
    is_one_to_one = 0 < len(ours_by_theirs) == len(set(ours_by_theirs.values()))
    return is_one_to_one and ours_by_theirs.keys().isdisjoint(map(merchant_key, in_ledger))
