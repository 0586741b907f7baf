"""Says what a run did to the customers of a user's own system, and what it exercised."""

from typing import Final

from deploy.bilingual import BilingualText
from deploy.plurals import count_of
from loadtest.evidence.customers import Impact

NOT_TESTED: Final = BilingualText(
    "duplicates were not tested, because no payment was retried or reversed",
    "再送も取消もなかったため、二重計上は試験されていません",
)


def describe_outage(impact: Impact) -> str:
    """Format the longest outage."""
    length = f"{impact.outage_ms:,.0f} ms"
    return f"at least {length}; it did not end" if impact.outage_ongoing else length


def describe_affected(impact: Impact, downtime_ms: float) -> BilingualText:
    """Say how many customers could not pay, and for how long if that is not the downtime."""
    if not impact.affected:
        return BilingualText(
            f"none of {count_of(impact.customers, 'customer')} was turned away or kept waiting",
            f"顧客 {impact.customers:,} 人に決済の拒否や待ちはありません",
        )
    en = f"{impact.affected:,} of {count_of(impact.customers, 'customer')} could not pay"
    ja = f"顧客 {impact.customers:,} 人中 {impact.affected:,} 人が"
    if impact.turned_away < impact.affected:
        en += " in time"
        ja += "時間内に"
    ja += "決済できませんでした"
    if impact.exceeds(downtime_ms):
        outage_s, downtime_s = impact.outage_ms / 1000, downtime_ms / 1000
        en += f", for {outage_s:,.1f} s (nobody could for {downtime_s:,.1f} s)"
        ja += f"（{outage_s:,.1f} 秒間。全面停止は {downtime_s:,.1f} 秒）"
    return BilingualText(en, ja)


def describe_exercised(impact: Impact, repeats: int) -> BilingualText:
    """Say how often a duplicate charge could have happened. `repeats` were sent on purpose."""
    if not (impact.retried or impact.reversed or repeats):
        return NOT_TESTED
    en = f"{count_of(impact.retried, 'payment')} retried, {impact.reversed:,} reversed"
    ja = f"再送 {impact.retried:,} 件、取消 {impact.reversed:,} 件"
    if repeats:
        en += f", {repeats:,} sent again to test idempotency"
        ja += f"、冪等性を試すための再送 {repeats:,} 件"
    return BilingualText(en, ja)
