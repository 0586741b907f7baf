"""Compares the merchant ids of a daily file with those of the ledger. No I/O."""

from deploy.inputs.values import clean


def merchant_key(merchant: str) -> str:
    """Return a merchant's id without what a spreadsheet changes in a number."""
    text = clean(merchant)
    digits = text.removesuffix(".0").replace(",", "")
    return digits.lstrip("0") if digits.isdigit() else text
