"""Tells an account of outages in plain sentences, in English and Japanese."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

from coordinator.failover_cause import FailoverCause
from coordinator.monitor.failover_policy import FAILOVER_COOLDOWN_MS
from deploy.bilingual import BilingualText, same
from deploy.japan_time import format_iso, format_jst
from deploy.operations.outage_cause_text import (
    WHOLE_SITE,
    describe_failed_part,
    describe_obstacle,
    join_clauses,
)
from deploy.operations.outage_model import (
    ClusterOutage,
    Holdup,
    OutageAccount,
    RecordedFault,
    RecordedRepair,
)
from node.ledger.services import WORDINGS

FormatTime = Callable[[int], BilingualText]

OPERATOR: Final = BilingualText("an operator", "運用者")
DRILL: Final = BilingualText("the drill", "訓練")

_MAX_OUTAGES: Final = 30
"""A system that stalls again and again would otherwise bury the verdict."""

_EARLIER_MS: Final = 2_000
"""A fault that came longer before its outage is told with its own time."""

_LEADER: Final = BilingualText("{} (the leader)", "{}（リーダー）")
_ACTIVE_SITE: Final = BilingualText("{} (the active site)", "{}（稼働系）")
_STANDBY: Final = BilingualText("{} (the standby)", "{}（待機系）")
_ACTIONS: Final = {
    "kill": BilingualText("{0} killed {1}", "{0}が {1} を強制終了しました"),
    "freeze": BilingualText("{0} froze {1}", "{0}が {1} を凍結しました"),
    "stop": BilingualText("{0} stopped {1}", "{0}が {1} を停止しました"),
    "restart": BilingualText("{0} restarted {1}", "{0}が {1} を再起動しました"),
    "operation": BilingualText("{0} ran the operation {1}", "{0}が作業 {1} を実行しました"),
    "command": BilingualText("{0} injected the fault {1}", "{0}が障害 {1} を注入しました"),
    "halt": BilingualText("{1} halted itself", "{1} が自ら停止しました"),
}
_OTHER_FAULT: Final = BilingualText(
    '{0} injected the fault "{2}" into {1}', "{0}が {1} に障害「{2}」を注入しました"
)
_TRANSFERS: Final = {
    "requested": BilingualText("{0} asked {1} to hand over", "{0}が {1} に交代を指示しました"),
    "slow": BilingualText(
        "{1} handed over because it was slow", "{1} が性能低下のため交代を始めました"
    ),
    "shutdown": BilingualText(
        "{1} handed over because it was told to shut down",
        "{1} が終了の指示を受けて交代を始めました",
    ),
    "no-acquirer-link": BilingualText(
        "{1} handed over because it had lost its link to an acquirer",
        "{1} がカード会社回線の切断のため交代を始めました",
    ),
    "unexplained": BilingualText(
        "{1} handed over. The cluster's events do not record why",
        "{1} が交代を始めました。理由はクラスタのイベントに記録されていません",
    ),
}
_SWITCHOVER: Final = BilingualText(
    "{0} began a planned switchover to site {1}", "{0}がサイト {1} への計画切替を始めました"
)
_FAILBACK: Final = BilingualText(
    "{0} began a planned switchover back to site {1} (a failback)",
    "{0}がサイト {1} への計画切替（切り戻し）を始めました",
)
_BROUGHT_BACK: Final = BilingualText(
    "At {0}, {1} brought back {2}.", "{0}、{1}が {2} を復旧させました。"
)
_FAULT_ENDED: Final = BilingualText(
    'At {0}, {1} ended the fault "{3}" of {2}.', "{0}、{1}が {2} の障害「{3}」を解除しました。"
)
_FAULT_REPAIRED: Final = BilingualText(
    "At {0}, {1} repaired the fault {2}.", "{0}、{1}が障害 {2} を復旧させました。"
)
_DEMO_ENDING: Final = BilingualText(
    "At {0}, the live demo ended and brought back {2}, which had not been repaired until then.",
    "{0}、ライブデモが終了処理として、それまで停止したままだった {2} を復旧させました。",
)
_PLANNED: Final = BilingualText(
    "Of these {0} outages, {1} {2} planned.", "これら {0} 回の停止のうち、{1} 回は計画停止です。"
)
_TIME_ZERO: Final = BilingualText(
    "These times count from the start of the load, at {}.",
    "時点は、負荷を開始した {} からの経過時間です。",
)
_SYMPTOMS: Final[dict[str, BilingualText]] = {
    "connection lost": BilingualText("the connection to {0} was lost", "{0} との接続が切れました"),
    "heartbeat timeout": BilingualText(
        "the heartbeats of {0} stopped", "{0} のハートビートが途絶えました"
    ),
    "eviction": BilingualText(
        "{0} had to wait for replicas, which it then evicted",
        "{0} がレプリカの応答を待ち、そのレプリカを切り離しました",
    ),
    FailoverCause.UNREACHABLE: BilingualText(
        "site {1} became unreachable", "サイト {1} に到達できなくなりました"
    ),
    FailoverCause.HUNG: BilingualText("site {1} hung", "サイト {1} が無応答になりました"),
    FailoverCause.SLOW_STORAGE: BilingualText(
        "the storage of site {1} became slow", "サイト {1} のストレージが遅くなりました"
    ),
    FailoverCause.NO_ACQUIRER_LINK: BilingualText(
        "site {1} lost its link to an acquirer", "サイト {1} のカード会社回線が切れました"
    ),
}
_STOPPED_SERVING: Final = BilingualText("{0} stopped serving", "{0} が処理を停止しました")
_STOPPED_ANSWERING: Final = BilingualText(
    "the system stopped answering. The cause is not recorded",
    "システムが応答しなくなりました。原因は記録されていません",
)
_REPLACED_SITE: Final = BilingualText(
    "an operator made site {} active", "運用者がサイト {} を稼働系にしました"
)
_HELD_UP: Final = BilingualText(
    "For {:,.1f} s, nothing failed over because {}.",
    "{:,.1f} 秒間、切り替わりませんでした。理由：{}。",
)
_MORE_OUTAGES: Final = BilingualText(
    "{} shorter outages are only in the JSON.", "これより短い {} 回の停止は、JSON にのみあります。"
)
_NO_CAUSE: Final = BilingualText(
    "{}. The cluster's events do not record the cause",
    "{}。原因はクラスタのイベントに記録されていません",
)
_WAITS: Final = {
    "cooldown": BilingualText(
        "Of that time, {0:,.1f} s was the cooldown: the coordinators deliberately leave "
        "{1:g} s between two site failovers.",
        "このうち {0:,.1f} 秒はクールダウンです。"
        "コーディネーターは、サイトの障害切替の間隔を意図的に {1:g} 秒空けます。",
    ),
    "grace": BilingualText(
        "The coordinators deliberately gave the site {0:,.1f} s to recover.",
        "コーディネーターは、サイトの回復を意図的に {0:,.1f} 秒待ちました。",
    ),
    "operator": BilingualText(
        "There was no automatic failover, so an operator switched sites.",
        "自動の障害切替は行われず、運用者がサイトを切り替えました。",
    ),
}
_FORCED: Final = BilingualText(
    "An operator forced the failover, which can lose payments.",
    "運用者が強制切替を行いました。強制切替では決済が失われることがあります。",
)
_MISSING_SERVICES: Final = BilingualText(
    "Site {} does not offer these services, which therefore stayed down: {}.",
    "サイト {} は次のサービスを提供しないため、これらは停止したままでした：{}。",
)
_ONE_SITE: Final = {
    "degraded": BilingualText(
        "Payments were stored in only one site for {:,.1f} s, while the other was not in sync.",
        "他方のサイトが同期していなかった {:,.1f} 秒間、決済は片方のサイトにのみ保存されました。",
    ),
    "batches": BilingualText(
        "For {:,.1f} s the standby was asynchronous, so only one site had the newest payments.",
        "待機系が非同期だった {:,.1f} 秒間、最新の決済は片方のサイトにのみ保存されました。",
    ),
}
_INCOMPLETE: Final = BilingualText(
    "The cluster no longer had its oldest events, so earlier outages may be missing.",
    "古いイベントがクラスタに残っていないため、これ以前の停止が欠けている可能性があります。",
)


def format_elapsed(at_ms: int, zero_unix_ms: int | None = None) -> BilingualText:
    """Format a time that counts from the start of a load, with the clock time if that is known."""
    elapsed = BilingualText("{:,.1f} s", "{:,.1f} 秒時点").fill(at_ms / 1000)
    if at_ms < 0:
        before = BilingualText("{:,.1f} s before the load", "負荷開始の {:,.1f} 秒前")
        elapsed = before.fill(-at_ms / 1000)
    if zero_unix_ms is None:
        return elapsed
    clock = format_jst(zero_unix_ms + at_ms, "%H:%M:%S")
    return BilingualText("{} ({} JST)", "{}（{} JST）").fill(elapsed, clock)


def tell(
    account: OutageAccount | None,
    format_time: FormatTime | None = None,
    actor: BilingualText = OPERATOR,
) -> list[BilingualText]:
    """Return a paragraph for each outage and each repair, and then for the time in only one site.

    It is empty if nothing happened. `actor` is who caused the recorded faults. By default, times
    count from the start of a load.
    """
    if account is None:
        return []
    format_time = format_time or partial(format_elapsed, zero_unix_ms=account.zero_unix_ms)
    outages = account.outages
    longest = sorted(outages, key=lambda each: (each.ended_ms is None, each.downtime_ms or 0))
    dated = [
        (outage.at_ms, _describe_outage(outage, outages[:number], format_time, actor))
        for number, outage in enumerate(outages)
        if outage in longest[-_MAX_OUTAGES:]
    ]
    dated += [(each.at_ms, _describe_repair(each, format_time, actor)) for each in account.repairs]
    paragraphs = [paragraph for _, paragraph in sorted(dated, key=lambda each: each[0])]
    if len(outages) > _MAX_OUTAGES:
        paragraphs.append(_MORE_OUTAGES.fill(len(outages) - _MAX_OUTAGES))
    planned = sum(outage.is_planned for outage in outages)
    if planned and len(outages) > 1:
        paragraphs.append(_PLANNED.fill(len(outages), planned, "was" if planned == 1 else "were"))
    for mode, sentence in _ONE_SITE.items():
        total_ms = sum(each.until_ms - each.from_ms for each in account.modes if each.name == mode)
        # An asynchronous standby is a part of the design, and no news without an outage.
        if total_ms and (mode == "degraded" or account.outages):
            paragraphs.append(sentence.fill(total_ms / 1000))
    if not account.is_complete:
        paragraphs.append(_INCOMPLETE)
    if outages and account.zero_unix_ms is not None:
        paragraphs.append(_TIME_ZERO.fill(format_iso(account.zero_unix_ms)))
    return paragraphs


def _describe_outage(
    outage: ClusterOutage,
    earlier: Sequence[ClusterOutage],
    format_time: FormatTime,
    actor: BilingualText,
) -> BilingualText:
    """Say when an outage began and why, how long it lasted, and how it ended."""
    opening = BilingualText("At {}, {}.", "{}、{}。")
    if outage.began_ms is None:
        opening = BilingualText("Before {}, {}.", "{}より前に、{}。")
    sentences = [
        opening.fill(
            format_time(outage.at_ms), describe_cause(outage, earlier, format_time, actor)
        ),
        _describe_effect(outage),
        *_list_remarks(outage),
    ]
    return BilingualText(
        " ".join(each.en for each in sentences), "".join(each.ja for each in sentences)
    )


def _describe_repair(
    repair: RecordedRepair, format_time: FormatTime, actor: BilingualText
) -> BilingualText:
    target = WHOLE_SITE.fill(repair.site) if repair.site else same(", ".join(repair.processes))
    sentence = _BROUGHT_BACK if repair.action in _ACTIONS else _FAULT_ENDED
    if repair.action == "command":
        sentence = _FAULT_REPAIRED
    if repair.is_demo_ending:
        sentence = _DEMO_ENDING
    return sentence.fill(format_time(repair.at_ms), actor, target, repair.action)


def _name(processes: Sequence[str], site: str, outage: ClusterOutage) -> BilingualText:
    """Name some processes or a whole site, with their role, such as "a3 (the leader)"."""
    if site:
        role = _ACTIVE_SITE if site == outage.previous_site else _STANDBY
        return role.fill(WHOLE_SITE.fill(site))
    names = [
        _LEADER.fill(name) if name == outage.previous_leader else same(name) for name in processes
    ]
    return BilingualText(", ".join(name.en for name in names), ", ".join(name.ja for name in names))


def _list_causes(
    outage: ClusterOutage, format_time: FormatTime, actor: BilingualText
) -> Iterator[BilingualText]:
    """Yield a clause for each recorded fault, and for each failed part that none accounts for."""
    for fault in outage.faults:
        target = _name(fault.processes, fault.site, outage)
        clause = _ACTIONS.get(fault.action, _OTHER_FAULT).fill(actor, target, fault.action)
        if fault.at_ms < outage.at_ms - _EARLIER_MS:
            if _is_overtaken(fault, outage):
                continue
            earlier = BilingualText("{} (earlier, at {})", "{}（これより前の {}）")
            clause = earlier.fill(clause, format_time(fault.at_ms))
        yield clause
    stopped = {name for each in outage.faults if each.action in _ACTIONS for name in each.processes}
    for part in outage.failed:
        is_told = stopped >= set(part.nodes) and bool(outage.faults)
        if not is_told and (outage.faults or not outage.transfer or part.detail):
            yield describe_failed_part(part, _name(part.nodes, part.site, outage))


def _is_overtaken(fault: RecordedFault, outage: ClusterOutage) -> bool:
    """Whether the whole site of a fault's nodes was stopped later, which says all that matters."""
    later = (each for each in outage.faults if each.at_ms > fault.at_ms and each.site)
    sites = {each.site for each in later if each.action in ("kill", "stop")}
    lost = {name for part in outage.failed if part.site in sites for name in part.nodes}
    return bool(fault.processes) and lost.issuperset(fault.processes)


def describe_cause(
    outage: ClusterOutage,
    earlier: Sequence[ClusterOutage],
    format_time: FormatTime,
    actor: BilingualText = OPERATOR,
) -> BilingualText:
    """Say in a clause why an outage began. `earlier` are the outages before it."""
    if clauses := list(_list_causes(outage, format_time, actor)):
        return join_clauses(clauses)
    if outage.transfer == "requested" and outage.site != outage.previous_site:
        moves = [each for each in earlier if each.site != each.previous_site]
        is_failback = bool(moves) and not moves[-1].transfer
        return (_FAILBACK if is_failback else _SWITCHOVER).fill(actor, outage.site)
    if outage.transfer:
        return _TRANSFERS[outage.transfer].fill(actor, outage.previous_leader)
    if outage.symptom in (FailoverCause.OPERATOR, FailoverCause.FORCED) and not outage.wait:
        return _REPLACED_SITE.fill(outage.site)
    has_stayed = outage.leader == outage.previous_leader and not outage.symptom
    if has_stayed or not outage.previous_leader:  # the fault may be on the way to the cluster
        return _STOPPED_ANSWERING
    symptom = _SYMPTOMS.get(outage.symptom, _STOPPED_SERVING)
    return _NO_CAUSE.fill(symptom.fill(outage.previous_leader, outage.previous_site))


def _describe_effect(outage: ClusterOutage) -> BilingualText:
    if outage.ended_ms is None:
        return _describe_open_end(outage)
    ending = _describe_ending(outage)
    if outage.downtime_ms is None:
        return BilingualText(
            "Payments stopped for an unknown time, until {}.", "決済の停止時間は不明で、その後 {}。"
        ).fill(ending)
    if outage.stalls > 1:
        return BilingualText(
            "Payments stopped {} times within {:,.1f} s, for up to {:,.2f} s, until {}.",
            "決済は {1:,.1f} 秒の間に {0} 回、最長 {2:,.2f} 秒停止し、{3}。",
        ).fill(
            outage.stalls,
            (outage.ended_ms - outage.at_ms) / 1000,
            outage.downtime_ms / 1000,
            ending,
        )
    return BilingualText(
        "Payments stopped for {:,.2f} s, until {}.", "決済は {:,.2f} 秒停止し、{}。"
    ).fill(outage.downtime_ms / 1000, ending)


def _describe_open_end(outage: ClusterOutage) -> BilingualText:
    text = BilingualText(
        "Payments had not resumed by the end{}.", "終了時点{}まで、決済は再開しませんでした。"
    )
    if outage.previous_leader and not outage.leader:
        text = BilingualText(
            "No leader had taken over by the end{}.", "終了時点{}まで、リーダーは不在のままでした。"
        )
    if outage.downtime_ms is None:
        return text.fill("")
    later = BilingualText(", after {:,.2f} s", "（{:,.2f} 秒後）")
    return text.fill(later.fill(outage.downtime_ms / 1000))


def _describe_ending(outage: ClusterOutage) -> BilingualText:
    if not outage.leader:
        return BilingualText("the system answered again", "システムが応答を再開しました")
    if outage.previous_leader in (outage.leader, ""):
        ending = BilingualText("{1} served again", "{1} が処理を再開しました")
    elif outage.site == outage.previous_site:
        ending = BilingualText("{1} took over from {0}", "リーダーが {0} から {1} へ交代しました")
    elif outage.transfer:
        ending = BilingualText(
            "the planned switchover from site {2} ({0}) to site {3} ({1}) was complete",
            "サイト {2}（{0}）からサイト {3}（{1}）への計画切替が完了しました",
        )
    else:
        ending = BilingualText(
            "the cluster had failed over from site {2} ({0}) to site {3} ({1})",
            "サイト {2}（{0}）からサイト {3}（{1}）へ障害切替しました",
        )
    return ending.fill(outage.previous_leader, outage.leader, outage.previous_site, outage.site)


def _describe_holdup(holdup: Holdup) -> BilingualText:
    because = describe_obstacle(
        holdup.obstacle, holdup.standby, holdup.votes, holdup.votes_needed, is_past=True
    )
    if holdup.reason:
        because = BilingualText("{} ({})", "{}（{}）").fill(because, holdup.reason)
    return _HELD_UP.fill(holdup.for_ms / 1000, because)


def _list_remarks(outage: ClusterOutage) -> Iterator[BilingualText]:
    yield from map(_describe_holdup, outage.obstacles)
    if outage.symptom == FailoverCause.FORCED:
        yield _FORCED
    elif outage.wait:
        yield _WAITS[outage.wait].fill(outage.wait_ms / 1000, FAILOVER_COOLDOWN_MS / 1000)
    if outage.missing_services:
        missing = [each for key, each in WORDINGS.items() if key.name in outage.missing_services]
        services = BilingualText(
            ", ".join(each.name for each in missing), "・".join(each.name_ja for each in missing)
        )
        yield _MISSING_SERVICES.fill(outage.site, services)
