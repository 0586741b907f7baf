"""Formats yearly figures and money, with a range and no more digits than that supports."""

import math
from collections.abc import Callable, Sequence
from decimal import Decimal
from functools import partial
from typing import Final

from deploy.bilingual import BilingualText, same
from loadtest.availability.assumptions import YEAR_S
from loadtest.review.cells import Amount, Cell
from loadtest.review.costs import Cost
from loadtest.review.ranges import Range
from loadtest.review.words import text

_MINUS: Final = "\u2212"
_TIME_UNITS_S: Final = (("d", 86_400), ("h", 3600), ("min", 60))
_LARGE_NUMBERS: Final = (("B", 1e9), ("M", 1e6))
_LARGE_NUMBERS_JA: Final = (("兆", 1e12), ("億", 1e8), ("万", 1e4))
_MAX_DECIMALS: Final = 7


def duration_cell(seconds: Range) -> Cell:
    """Build the cell of a yearly time."""
    return _range_cell(seconds, format_time, "s")


def count_cell(payments: Range) -> Cell:
    """Build the cell of a yearly number of payments."""
    return _range_cell(payments, format_payments, "payments")


def money_cell(money: Range, currency: str, per: str = "") -> Cell:
    """Build the cell of a sum that rests on the yearly model."""
    return _range_cell(money, partial(format_modelled_money, currency=currency), currency + per)


def availability_cell(downtime_s: Range, target_percent: float | None) -> Cell:
    """Build the cell of a yearly availability, with at least the decimals of its target."""
    target = Decimal(str(target_percent or 0)).normalize()
    least_decimals = max(0, -int(target.as_tuple().exponent))
    percent = downtime_s.map(lambda seconds: 100 * (1 - seconds / YEAR_S))
    return _range_cell(percent, partial(_format_percent, least_decimals=least_decimals), "%")


def price_cell(cost: Cost, currency: str, source: str, otherwise: BilingualText) -> Cell:
    """Build the cell of a yearly price, which is exact. It shows `otherwise` if there is none."""
    if cost.yearly_yen is None:
        return Cell(otherwise, source)
    shown = same(format_money(cost.yearly_yen, currency))
    if cost.unpriced:
        return Cell(text("at_least", shown), source)
    return Cell(shown, source, amount=Amount(cost.yearly_yen, currency))


def format_money(amount: float, currency: str) -> str:
    """Format a sum, such as `¥1,200` or `USD 1,200`."""
    prefix = "¥" if currency.upper() in ("JPY", "円") else currency
    if prefix[-1].isalpha():
        prefix += " "
    return f"{_MINUS if round(amount) < 0 else ''}{prefix}{abs(amount):,.0f}"


def format_modelled_money(amount: float, currency: str) -> BilingualText:
    """Format a sum to two significant digits, such as `¥440M` or `¥4.4億`."""
    return abbreviate_money(_round(amount), currency)


def format_gain(amount: float, currency: str) -> BilingualText:
    """Call a modelled sum a yearly net gain or net loss."""
    return text("gain" if amount >= 0 else "loss", format_modelled_money(abs(amount), currency))


def abbreviate_money(rounded: float, currency: str) -> BilingualText:
    """Format a sum with all its digits, such as `¥438.6M` or `¥4.386億`."""
    sign_and_currency = format_money(rounded, currency).rstrip("0123456789,")

    def abbreviate(units: Sequence[tuple[str, float]]) -> str:
        """Format the sum in the largest of these units that fits."""
        for name, size in units:
            if abs(rounded) >= size:
                return f"{sign_and_currency}{abs(rounded) / size:,.12g}{name}"
        return format_money(rounded, currency)

    return BilingualText(abbreviate(_LARGE_NUMBERS), abbreviate(_LARGE_NUMBERS_JA))


def format_time(seconds: float) -> str:
    """Format a yearly time to two significant digits, in the largest unit that fits."""
    for unit, size in _TIME_UNITS_S:
        if abs(seconds) >= 2 * size:
            return f"{_format_rounded(seconds / size)} {unit}"
    return f"{_format_rounded(round(seconds, 2))} s"


def format_payments(count: float) -> str:
    """Format a yearly number of payments to two significant digits, and at most one decimal."""
    return _format_rounded(round(count, 1))


def _range_cell(
    figure: Range, format_figure: Callable[[float], BilingualText | str], unit: str
) -> Cell:
    """Build the cell of a figure from the yearly model, with its range if the digits show one."""
    texts = map(format_figure, (figure.value, figure.low, figure.high))
    value, low, high = (same(each) if isinstance(each, str) else each for each in texts)
    return Cell(
        value,
        "availability",
        detail=text("from_to", low, high) if low != high else None,
        amount=Amount(figure.value, unit, figure.low, figure.high),
    )


def _format_percent(percent: float, least_decimals: int) -> str:
    """Format an availability to two digits after its nines. It is never rounded up."""
    if percent >= 100:
        return "100%"
    decimals = min(_MAX_DECIMALS, max(least_decimals, 1 - math.floor(math.log10(100 - percent))))
    return f"{math.floor(percent * 10**decimals) / 10**decimals:.{decimals}f}%"


def _format_rounded(value: float) -> str:
    """Format a number to two significant digits, without an exponent."""
    return f"{_MINUS if value < 0 else ''}{abs(_round(value)):,.12g}"


def _round(value: float) -> float:
    """Round to two significant digits."""
    return float(f"{value:.2g}")
