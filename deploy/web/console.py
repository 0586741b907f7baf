"""What the console says: the answer, the centre, what to do, and what the next loss would cost."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any, Final

from coordinator.records import Reach
from deploy.clusters.cluster_status import ClusterStatus, strip_disk_ids
from deploy.operations.alarms import Alarm, alarms, fresh
from deploy.operations.service_windows import local
from deploy.web.course import Course, Pair, Pause
from deploy.web.observer import Seen
from deploy.web.reserve import NONE, Counts, loses_a_site, next_losses, takes_over
from node.ledger.windows import Act

_SHOWN: Final = 8
_NO_ANSWER: Final = ("no answer", "応答なし")
_SLOW_S: Final = 0.1


def page(seen: Seen, course: Course) -> dict[str, Any]:
    """For templates/console.html."""
    sight, now_ms = seen.sight, seen.sight.at_ms
    pause = course.pause(now_ms, settles=sight.leader is not None)
    return {
        "now": local(now_ms, "%H:%M:%S"),
        "answer": _answer(seen),
        "figures": _figures(sight, course, pause),
        "sites": [_site(sight, site.name) for site in sight.topology.sites],
        "link": _link(sight),
        "third": _third(sight),
        "alarms": sorted(map(_alarm, alarms(sight)), key=lambda each: each["level"] != "bad"),
        "next": list(next_losses(sight)),
        "course": course.plots(now_ms, pause),
        "events": [_event(each) for each in reversed(seen.events[-_SHOWN:])],
        "planned": list(_planned(seen)),
    }


# --- the answer ----------------------------------------------------------------------------------


def _answer(seen: Seen) -> dict[str, Any]:
    sight, counts = seen.sight, Counts(seen.sight)
    leader = sight.leader
    if leader is None:
        return _nobody(sight, counts)
    whole = loses_a_site(sight, counts)
    node = counts.settles(active=1) and takes_over(sight)
    site = leader.active_site
    left, more = ("nothing", "なし"), ("the next loss stops payments", "次の故障で決済停止")
    if whole:
        left = ("a whole site", "サイト 1 つ全部")
        more = ("payments go on, none is lost", "決済は継続し、データも失われません")
    elif node:
        left = ("one node", "ノード 1 台")
        more = (f"not site {site}", f"サイト {site} を失うと決済停止")
    served = [each for each in seen.events if each.kind == "serving" and each.epoch == leader.epoch]
    since = f" {local(served[-1].at_ms, '%m-%d %H:%M')}" if served else ""
    where = (f"in site {site} only", f"サイト {site} のみ")
    reserve = (
        ("full reserve", "余力は十分です") if whole else ("little reserve", "余力はわずかです")
    )
    until_ms = _restricted(seen)
    if until_ms:
        clock = local(until_ms, "%H:%M JST")
        reserve = (f"restricted until {clock}", f"利用制限中（{clock} まで）")
    return {
        "level": "good" if whole and not until_ms else "amber",
        "word": ("Serving", "稼働中"),
        "reserve": reserve,
        "facts": [
            (
                _FROM,
                (f"Site {site}", f"サイト {site}"),
                (
                    f"{leader.node} leads{' since' * bool(since)}{since}",
                    f"リーダー {leader.node}{since}{'から' * bool(since)}",
                ),
            ),
            (
                _COPIES,
                (f"{counts.copies} disks or more", f"ディスク {counts.copies} 台以上"),
                ("in both sites", "両サイトに保存") if counts.standby else where,
            ),
            (_LEFT, left, more),
        ],
    }


def _restricted(seen: Seen) -> int:
    """Until when a service window refuses payments; 0: none does."""
    now_ms = seen.sight.at_ms
    return max(
        (
            window.end_ms
            for window in seen.windows
            for stop in window.stops
            if window.is_open(now_ms) and stop.start_ms <= now_ms and Act.PAY in stop.acts
        ),
        default=0,
    )


def _nobody(sight: ClusterStatus, counts: Counts) -> dict[str, Any]:
    """No leader answers: nobody settles, or we cannot see who does."""
    if not sight.at_ms:
        facts = [(each, ("…", "…"), NONE) for each in (_FROM, _COPIES, _LEFT)]
        return {"level": "stale", "word": ("Looking", "確認中"), "reserve": NONE, "facts": facts}
    serving = [
        (node.node, report.place)
        for report in fresh(sight)
        for node in report.nodes
        if node.reach is Reach.SERVES
    ]
    if serving:
        node, place = serving[0]
        return {
            "level": "amber",
            "word": ("Not seen", "確認不可"),
            "reserve": ("shops may well be paying", "決済は継続中の可能性"),
            "facts": [
                (_FROM, (node, node), (f"as {place} sees it", f"{place} からの確認")),
                (_COPIES, ("?", "?"), NONE),
                (_LEFT, ("?", "?"), ("this machine does not reach it", "この端末からは到達不可")),
            ],
        }
    leads = [each for each in sight.statuses.values() if each and each.role == "leader"]
    why = strip_disk_ids(leads[0].reason) if leads else "no node leads"
    return {
        "level": "bad",
        "word": ("Stopped", "決済停止"),
        "reserve": ("nobody can pay", "加盟店は決済できません"),
        "facts": [
            (_FROM, ("nowhere", "なし"), (why, why)),
            (_COPIES, (f"{counts.least} are needed", f"必要数 {counts.least}"), NONE),
            (_LEFT, ("nothing", "なし"), ("what was approved is kept", "承認済みの決済は保持")),
        ],
    }


_FROM: Final = ("from", "決済拠点")
_COPIES: Final = ("each approval is kept on", "承認 1 件の保存先")
_LEFT: Final = ("can still lose", "失っても継続できる範囲")


def _figures(
    sight: ClusterStatus, course: Course, pause: Pause | None
) -> list[tuple[Pair, str, str, str]]:
    waited = course.waited(sight.at_ms)
    long = pause is not None and pause.seconds > _SLOW_S
    rate = course.rate(sight.at_ms)
    return [
        (("settled a second", "決済件数／秒"), f"{rate}", "/s", "" if sight.leader else "bad"),
        (
            ("longest pause, 5 min", "最長の途切れ（5 分間）"),
            f"{pause.seconds:.2f}" if pause else "–",
            "s",
            "bad" if long else "",
        ),
        (("p50, in the node", "p50（ノード内）"), f"{waited[0]:g}" if waited else "–", "ms", ""),
        (("p99", "p99"), f"{waited[1]:g}" if waited else "–", "ms", ""),
    ]


# --- the centre ----------------------------------------------------------------------------------


def _site(sight: ClusterStatus, name: str) -> dict[str, Any]:
    found = next(site for site in sight.sites() if site.name == name)
    nodes = [_node(sight, node, found.in_sync) for node in found.nodes]
    gone = all(state == "silent" for _, state, _, _ in nodes)
    if gone:
        kind, role = "lost", _NO_ANSWER
    elif found.role == "active":
        settles = sight.leader is not None
        kind = "settles" if settles else "behind"
        role = ("settles", "稼働系・決済中") if settles else ("settles nothing", "決済停止中")
    elif sight.batch_every_ms(name):
        kind, role = "behind", ("standby, lags", "待機系・一括送信")
    elif found.in_sync:
        kind, role = "standby", ("standby, holds the same", "待機系・常時同期")
    else:
        kind, role = "behind", ("standby, not in sync", "待機系・同期外")
    return {
        "name": name,
        "kind": kind,
        "role": role,
        "nodes": nodes,
        "helpers": _helpers(sight, {name}),
    }


def _node(sight: ClusterStatus, name: str, in_sync: tuple[str, ...]) -> tuple[str, str, Pair, Pair]:
    status, leader = sight.statuses.get(name), sight.leader
    lag = next((peer.lag for peer in leader.peers if peer.node == name), 0) if leader else 0
    if status is None:
        return name, "silent", _NO_ANSWER, NONE
    epoch = (f"epoch {status.epoch}", f"エポック {status.epoch}")
    if status is leader:
        return name, "leader", ("leads", "リーダー"), epoch
    behind = (f"{lag:,} behind", f"遅延 {lag:,} 件")
    if status.replica in in_sync and leader is not None:
        return name, "synced", ("in sync", "同期済み"), behind
    if leader is None:
        return name, "lagging", ("waits", "待機中"), epoch
    return name, "lagging", ("not in sync", "同期外"), behind


def _helpers(sight: ClusterStatus, places: set[str]) -> list[tuple[Pair, str, str]]:
    """etcd members and coordinators there: kind, name, "up" or "silent"."""
    reports = {report.source for report in fresh(sight)}
    found = [
        (
            ("etcd", "etcd"),
            each.name,
            sight.etcd.get(each.name, True) or each.name in sight.etcd_alarms,
        )
        for each in sight.topology.etcd
        if each.place in places
    ]
    found += [
        (("watcher", "監視役"), each.name, each.name in reports or sight.records is None)
        for each in sight.topology.coordinators
        if each.place in places
    ]
    return [(kind, name, "up" if up else "silent") for kind, name, up in found]


def _link(sight: ClusterStatus) -> tuple[str, Pair] | None:
    """How the sites are joined; None where there is one."""
    if len(sight.topology.sites) < 2:
        return None
    kinds = {
        "in sync": ("carries", ("in sync", "同期済み")),
        "batches": ("ready", ("in batches", "一括送信")),
    }
    return kinds.get(sight.mode, ("cut", ("✕ not in sync", "✕ 同期外")))


def _third(sight: ClusterStatus) -> list[tuple[Pair, str, str]]:
    topology = sight.topology
    places = {each.place for each in topology.etcd} | {each.place for each in topology.coordinators}
    return _helpers(sight, places - {site.name for site in topology.sites})


# --- what to do ----------------------------------------------------------------------------------

_NEXT_STEPS: Final[dict[str, Pair]] = {
    "unavailable": ("Next: start the stopped nodes.", "次に停止中のノードを起動します。"),
    "standby-down": ("Next: start the standby's nodes.", "次に待機系のノードを起動します。"),
    "standby-out-of-sync": (
        "Next: if the standby's nodes are running, check the link. Do not switch over.",
        "待機系が稼働中なら回線を確認します。サイトを切り替えないでください。",
    ),
    "failover-proposed": ("Next: decide whether to fail over.", "判断して実行します。"),
    "node-unreachable": ("Next: find out why it exited.", "次に停止の原因を確認します。"),
}
_COMMANDS: Final = {
    "unavailable": "kessai up",
    "cluster-mismatch": "kessai status",
    "standby-down": "kessai up",
    "node-unreachable": "kessai logs {} --lines 50",
    "replica-discarded": "kessai new-disk {}",
    "node-halted": "kessai logs {} --lines 50",
    "certificate-expiring": "kessai certificates check",
    "overloaded": "kessai events",
    "etcd-unavailable": "kessai up",
    "etcd-full": "kessai etcdctl alarm list",
    "etcd-faulty": "kessai etcdctl alarm list",
    "etcd-member-down": "kessai up",
    "coordinator-down": "kessai up",
    "failover-paused": "kessai resume",
}


def _alarm(alarm: Alarm) -> dict[str, Any]:
    # Without the seconds: a sentence that changes is read aloud again and again.
    sentence = re.sub(r" \(no heartbeat for \d+ s\)", "", strip_disk_ids(alarm.sentence))
    return {
        "level": "bad" if alarm.type.severity == "critical" else "amber",
        "what": (sentence, alarm.summary_ja),
        "step": _NEXT_STEPS.get(alarm.kind, NONE),
        "command": _COMMANDS.get(alarm.kind, "").format(alarm.about),
        "runbook": alarm.type.runbook,
    }


# --- events and plans ----------------------------------------------------------------------------

_EVENTS: Final = {
    "serving": ("", "決済を再開"),
    "failover": ("amber", "障害切替"),
    "failover-paused": ("amber", "自動サイト切替の一時停止"),
    "failover-resumed": ("", "自動サイト切替の再開"),
    "set-change": ("", "同期対象の変更"),
    "in-sync": ("", "待機系が同期に復帰"),
    "batches": ("", "待機系は一括送信"),
    "alarm": ("amber", "警報"),
    "breach": ("bad", "異常検知"),
    "halted": ("bad", "ノードが自ら停止"),
    "campaign": ("", "リーダー選出"),
    "takeover": ("", "引継ぎ"),
    "handover": ("", "計画交代"),
    "switch": ("", "サイト切替"),
    "switch-asked": ("", "サイト切替の要求"),
    "site-switch": ("", "サイト切替"),
    "promotion-with-loss": ("bad", "データ損失を伴う昇格"),
    "window": ("", "利用制限"),
    "windows": ("", "利用制限の登録"),
    "snapshot": ("", "スナップショット"),
}


def _event(event: Any) -> tuple[str, str, Pair, str]:
    at = local(event.at_ms, "%H:%M:%S")
    tone, japanese = _EVENTS.get(event.kind, ("", event.kind))
    why = strip_disk_ids(event.why)
    return (
        f"{at}.{event.at_ms % 1000 // 10:02d}",
        tone,
        (f"{event.kind}: {why}", f"{japanese}：{why}"),
        event.source,
    )


def _planned(seen: Seen) -> Iterator[tuple[str, Pair]]:
    for window in seen.windows:
        if window.end_ms > seen.sight.at_ms:
            words = f"service window {window.id} until {local(window.end_ms)[11:]}"
            japanese = f"利用制限 {window.id}（{local(window.end_ms)[11:]} まで）"
            if window.is_open(seen.sight.at_ms):
                words, japanese = f"active now: {words}", f"実施中：{japanese}"
            yield local(window.start_ms), (words, japanese)
