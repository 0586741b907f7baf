"""Lists what a result on a user's own system has checked, and what it has not.

The terminal, the page, JSON and JUnit all show this one list. A claim counts as checked only with
a count above zero behind it, so a run without data checks nothing.
"""

import enum
import math
import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from deploy.bilingual import BilingualText
from deploy.plurals import count_of
from deploy.state import COMMAND
from loadtest.checkers import Finding, Harm, Verdict, harm_of
from loadtest.evidence.charges import Kind, Listing, SystemFile
from loadtest.evidence.customers import Impact
from loadtest.evidence.events import OPERATION, Observed
from loadtest.evidence.operations import OperationResult, State
from loadtest.evidence.situations import ABOUT_RETRIES, OVERLAPPING_RETRIES, Situation
from loadtest.verdicts.earlier_text import FOLLOW_UP_NAMES
from loadtest.verdicts.situation_text import LESSONS
from loadtest.verdicts.situations import SituationResult
from loadtest.verdicts.text import describe_listing

_INDENT: Final = " " * len("not checked  ")
_RETRIED: Final = {*ABOUT_RETRIES, *OVERLAPPING_RETRIES, Situation.REPEATED_REVERSAL}


class Topic(enum.StrEnum):
    """What a claim is about. One topic can be checked in part, and so occur twice."""

    CHARGES = "charges"
    REFUNDS = "refunds"
    CAPTURES = "captures"
    SITUATIONS = "situations"
    LATE_RETRIES = "late-retries"
    DUPLICATES = "duplicates"
    KEYS = "keys"
    FAULTS = "faults"
    OPERATIONS = "operations"
    EARLIER_PAYMENTS = "earlier-payments"
    OUTAGES = "outages"
    BALANCES = "balances"
    OVERSPENDING = "overspending"
    TOTALS = "totals"


@dataclass(frozen=True, slots=True)
class Claim:
    """Something that a run has checked `count` times, or has not checked."""

    topic: Topic
    is_checked: bool
    count: int
    text: str
    text_ja: str

    @property
    def wording(self) -> BilingualText:
        """Its text in both languages."""
        return BilingualText(self.text, self.text_ja)


@dataclass(frozen=True, slots=True, kw_only=True)
class Scope:
    """What a run did. The defaults suit a later listing, which sends nothing.

    `answered_repeats` were sent on purpose under load. `observed` has each command's effect.
    """

    system: SystemFile
    listing: Listing
    findings: Sequence[Finding]
    impact: Impact | None = None
    situations: Sequence[SituationResult] = ()
    skipped: Sequence[Situation] = ()
    observed: Sequence[Observed] = ()
    operations: Sequence[OperationResult] = ()
    answered_repeats: int = 0
    has_downtime_limit: bool = False


def list_claims(scope: Scope) -> tuple[Claim, ...]:
    """Return a run's claims, those that it has checked first."""
    parts = (
        _about_charges,
        _about_situations,
        _about_repeats,
        _about_commands,
        _about_earlier_payments,
        _about_outages,
        _about_books,
    )
    claims = [claim for part in parts for claim in part(scope)]
    return tuple(sorted(claims, key=lambda claim: not claim.is_checked))


def describe_claims(
    claims: Sequence[Claim], translate: Callable[[str, str], str] = lambda en, ja: en
) -> list[str]:
    """Lay out the claims as a block of text, with one on each line."""
    checked = [translate(*claim.wording) for claim in claims if claim.is_checked]
    others = [translate(*claim.wording) for claim in claims if not claim.is_checked]
    groups = {
        translate("checked      ", "検査済み     "): checked or [translate("nothing", "なし")],
        translate("not checked  ", "未検査       "): others,
    }
    return [
        f"  {_INDENT if number else heading}{text}"
        for heading, texts in groups.items()
        for number, text in enumerate(texts)
        if claims
    ]


def count_judged(findings: Sequence[Finding], *harms: Harm) -> int:
    """Return how many payments the checkers of these harms have reached a verdict on."""
    decided = (finding for finding in findings if finding.verdict is not Verdict.UNKNOWN)
    return sum(finding.looked_at for finding in decided if harm_of(finding.checker) in harms)


def _checked(topic: Topic, count: int, en: str, ja: str) -> Iterator[Claim]:
    if count > 0:
        yield Claim(topic, True, count, en, ja)


def _unchecked(topic: Topic, en: str, ja: str) -> Claim:
    return Claim(topic, False, 0, en, ja)


def _about_charges(scope: Scope) -> Iterator[Claim]:
    listing, listed = scope.listing, describe_listing(scope.listing)
    if not (payments := count_judged(scope.findings, Harm.DUPLICATE)):
        why = f" ({listing.problem})" if listing.problem else ""
        yield _unchecked(Topic.CHARGES, f"the charges{why}", f"計上{why}")
        return
    payments += count_judged(scope.findings, Harm.DUPLICATE_REFUND)
    yield from _checked(
        Topic.CHARGES,
        payments,
        f"the charges of {count_of(payments, 'payment')}, {listed.en}",
        f"決済 {payments:,} 件の計上（{listed.ja}）",
    )
    yield _unchecked(Topic.CHARGES, *_describe_later_changes(scope))
    if listing.strangers:
        yield _unchecked(
            Topic.CHARGES,
            f"{count_of(listing.strangers, 'listed row')} without a payment of this run",
            f"この実行の決済に対応しない {listing.strangers:,} 行",
        )
    for topic, harm, kind, ja in (
        (Topic.REFUNDS, Harm.EXCESS_REFUND, Kind.REFUND, "返品"),
        (Topic.CAPTURES, Harm.EXCESS_CAPTURE, Kind.CAPTURE, "売上確定"),
    ):
        if originals := count_judged(scope.findings, harm):
            en = f"the sum of the {topic} for each of {count_of(originals, 'payment')}"
            yield from _checked(topic, originals, en, f"決済 {originals:,} 件の{ja}")
        elif kind is Kind.REFUND or kind in (*listing.kinds, *scope.system.methods):
            yield _unchecked(topic, topic, ja)


def _describe_later_changes(scope: Scope) -> BilingualText:
    en, ja = "charges that change after they were listed", "一覧の取得後の計上の変化"
    if scope.listing.since == "run":
        return BilingualText(en, ja)
    after_s, since = math.floor(scope.listing.after_s), scope.listing.since
    since_ja = "復旧" if since == "repair" else "負荷終了"
    path = Path(scope.system.path)
    with suppress(OSError, ValueError):  # it is not below the working directory
        path = path.relative_to(Path.cwd())
    command = f"{COMMAND} verify latest --system {shlex.quote(str(path))}"
    return BilingualText(
        f"{en} (if a queue or a recovery job can act later than {after_s} s after the {since}, "
        f"run `{command}` then)",
        f"{ja}（キューや復旧処理が{since_ja}の {after_s} 秒後より遅く動く場合は、その後に "
        f"`{command}` を実行）",
    )


def _about_situations(scope: Scope) -> Iterator[Claim]:
    results = scope.situations
    if not results:
        en = "lost replies and races (run the drill `retries`)"
        yield _unchecked(Topic.SITUATIONS, en, "応答の消失と競合（訓練 `retries` で検査）")
    exercised = [result for result in results if result.wrong or result.is_exercised]
    cases = sum(result.ran for result in exercised)
    yield from _checked(
        Topic.SITUATIONS,
        len(exercised),
        f"{count_of(len(exercised), 'situation')}, {count_of(cases, 'time')} in all",
        f"{len(exercised)} 種類の状況、計 {cases:,} 回",
    )
    if any(result.situation in _RETRIED for result in exercised):
        # A load balancer, a sticky session or a client's shared channel decides that unseen.
        en, ja = "that a retry reached another server", "再送が別のサーバーに届いたかどうか"
        yield _unchecked(Topic.SITUATIONS, en, ja)
    for title in (LESSONS[each.situation].title for each in results if each not in exercised):
        yield _unchecked(Topic.SITUATIONS, f'the situation "{title.en}"', f"状況「{title.ja}」")
    for name in scope.skipped:
        title = LESSONS[name].title
        en, ja = f'the situation {name}, "{title.en}" (skipped)', f"状況「{title.ja}」（除外）"
        yield _unchecked(Topic.SITUATIONS, en, ja)
    if late_s := math.floor(max((result.late_s or 0.0 for result in exercised), default=0.0)):
        topic = Topic.LATE_RETRIES
        yield from _checked(
            topic, late_s, f"retries up to {late_s} s late", f"{late_s} 秒後までの再送"
        )
        yield _unchecked(topic, f"retries after more than {late_s} s", f"{late_s} 秒より後の再送")


def _about_repeats(scope: Scope) -> Iterator[Claim]:
    """Yield whether a payment came twice, and the list could have shown a second charge for it."""
    impact, listing = scope.impact, scope.listing
    is_judged = count_judged(scope.findings, Harm.DUPLICATE) > 0
    if impact:
        resent = impact.retried + impact.reversed + scope.answered_repeats if is_judged else 0
        yield from _checked(
            Topic.DUPLICATES,
            resent,
            f"duplicate charges under load, in {count_of(resent, 'retried or reversed payment')}",
            f"負荷中の再送と取消 {resent:,} 件",
        )
        if is_judged and not resent:
            en = "duplicate charges under load, as no payment was retried or reversed"
            yield _unchecked(Topic.DUPLICATES, en, "負荷中の再送や取消による二重計上")
    is_later = listing.since == "run"
    if not (scope.observed or is_later):
        return
    when = "by sending them again now"
    if not is_later:
        when = "from around the last command, by sending them again at the end"
    confirmed = listing.confirmed if is_judged else 0
    yield from _checked(
        Topic.KEYS,
        confirmed,
        f"the idempotency keys of {confirmed:,} of {count_of(listing.repeatable, 'payment')} "
        + when,
        f"再送した決済 {listing.repeatable:,} 件中 {confirmed:,} 件の冪等キー",
    )
    if (rest := listing.repeatable - confirmed) > 0:
        why = ", ".join(_explain_untested_keys(listing))
        en = f"the idempotency keys of {count_of(rest, 'payment')} ({why})"
        yield _unchecked(
            Topic.KEYS, en, f"決済 {rest:,} 件の冪等キー（未再送、または再送が未承認）"
        )
    elif is_later and not confirmed:
        yield _unchecked(Topic.KEYS, "the idempotency keys (add --resend)", "冪等キー（--resend）")
    elif scope.system.sends_again and not listing.repeated:
        yield _unchecked(Topic.KEYS, "the idempotency keys after a command", "コマンド後の冪等キー")


def _explain_untested_keys(listing: Listing) -> Iterator[str]:
    if unconfirmed := len(listing.unconfirmed):
        yield f"{unconfirmed:,} got no approval when sent again"
    if (unsent := listing.repeatable - listing.confirmed - unconfirmed) > 0 or not unconfirmed:
        yield f"Kessai did not send {unsent:,} again"


def _about_commands(scope: Scope) -> Iterator[Claim]:
    for topic, noun, ja in (Topic.FAULTS, "fault", "障害"), (Topic.OPERATIONS, "operation", "作業"):
        is_operation = topic is Topic.OPERATIONS
        commands = [each for each in scope.observed if (each.fault == OPERATION) is is_operation]
        for name in dict.fromkeys(each.target for each in commands):
            effects = [each.took_effect for each in commands if each.target == name]
            yield from _checked(topic, effects.count(True), f"the {noun} {name}", f"{ja} {name}")
            if not all(effects):
                en = f"whether the {noun} {name} had any effect (no check showed that)"
                yield _unchecked(topic, en, f"{ja} {name} が実際に効いたかどうか")
    if not scope.observed:
        yield _unchecked(Topic.FAULTS, "a failover", "フェイルオーバー")
    if checkpoints := scope.listing.checkpoints:
        repeats = len(checkpoints[-1].repeated)
        yield from _checked(
            Topic.OPERATIONS,
            len(checkpoints) if count_judged(scope.findings, Harm.DUPLICATE) else 0,
            f"the charges between the commands, after sending {count_of(repeats, 'payment')} again",
            f"コマンド間の計上（決済 {repeats:,} 件の再送後）",
        )
        yield _unchecked(
            Topic.OPERATIONS,
            "a loss in the last second before a command, if that command brings it back",
            "次のコマンドの直前 1 秒間に失われ、そのコマンドで戻った決済",
        )


def _about_earlier_payments(scope: Scope) -> Iterator[Claim]:
    topic = Topic.EARLIER_PAYMENTS
    for operation in scope.operations:
        if operation.earlier_payments is None or operation.state is not State.DONE:
            continue
        results = {result.kind: result for result in operation.earlier_payments}
        for kind, name in FOLLOW_UP_NAMES.items():
            en = f"{name.en} of earlier payments after {operation.name}"
            ja = f"作業 {operation.name} の後の、それ以前の決済の{name.ja}"
            if result := results.get(kind):
                unexplained = 0 if result.has_failed else result.declined
                count = result.approved + result.declined - unexplained
                yield from _checked(topic, count, f"{count:,} {en}", f"{ja} {count:,} 件")
                if unexplained:
                    en = f"{unexplained:,} {en} (declined, as other requests may be)"
                    yield _unchecked(topic, en, f"{ja}のうち、拒否された {unexplained:,} 件")
            elif kind is Kind.REFUND or kind in scope.system.methods:
                advice = _advise_follow_ups(kind, scope)
                yield _unchecked(topic, f"{en} ({advice.en})", f"{ja}（{advice.ja}）")


def _advise_follow_ups(kind: Kind, scope: Scope) -> BilingualText:
    """Say how a drill can send refunds or captures after its operation."""
    en = f'add a payment with type = "{kind}" to the drill\'s load.mix'
    ja = f'訓練の load.mix に type = "{kind}" の決済を追加してください'
    if kind not in scope.system.methods:
        return BilingualText(f"write a method {kind}, and {en}", f"メソッド {kind} を書き、{ja}")
    if kind in scope.listing.kinds:
        return BilingualText(f"{en}, or raise hold_s", f"hold_s を延ばすか、{ja}")
    return BilingualText(en, ja)


def _about_outages(scope: Scope) -> Iterator[Claim]:
    impact = scope.impact
    if not (impact and impact.customers and scope.has_downtime_limit):
        if impact:
            en = "the length of an outage, which has no limit"
            yield _unchecked(Topic.OUTAGES, en, "停止時間（上限が未設定）")
        return
    judged = impact.customers - impact.in_warm_up
    en, ja = f"the waits of {count_of(judged, 'customer')}", f"顧客 {judged:,} 人の待ち時間"
    yield from _checked(Topic.OUTAGES, judged, en, ja)
    if impact.smallest_share is not None:
        percent = math.ceil(100 * impact.smallest_share)
        yield _unchecked(
            Topic.OUTAGES,
            f"an outage that turns away under {percent}% of the sales, which can look like stray "
            "errors or declines",
            f"売上の {percent}% 未満だけを拒否する停止（散発的なエラーや拒否と区別できません）",
        )
    if scope.observed or impact.in_warm_up:
        yield _unchecked(
            Topic.OUTAGES,
            "an outage before the load had reached its rate, or after the load",
            "負荷が目標に達する前と、負荷終了後の停止",
        )


def _about_books(scope: Scope) -> Iterator[Claim]:
    system, findings = scope.system, scope.findings
    if not (system.has_accounts or system.has_totals):
        en = "balances and other books, which this test did not read"
        yield _unchecked(Topic.BALANCES, en, "残高とその他の帳簿（この試験では読み取っていません）")
        return
    for topic, harm, noun, en, ja in (
        (Topic.BALANCES, Harm.WRONG_BALANCE, "account", "the balances of {}", "口座の残高"),
        (Topic.OVERSPENDING, Harm.OVERDRAFT, "account", "overspending on {}", "残高の超過"),
        (Topic.TOTALS, Harm.WRONG_TOTAL, "total", "the movement of {}", "合計の増減"),
    ):
        if count := count_judged(findings, harm):
            yield from _checked(
                topic, count, en.format(count_of(count, noun)), f"{ja} {count:,} 件"
            )
        elif system.has_accounts or topic is not Topic.OVERSPENDING:
            yield _unchecked(topic, topic, ja)
    if system.has_accounts and Kind.AUTHORISATION in scope.listing.kinds:
        yield _unchecked(
            Topic.BALANCES,
            "an error in a balance that is smaller than the account's open authorisations",
            "未確定のオーソリの額より小さい残高の誤り",
        )
