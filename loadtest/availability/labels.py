"""English and Japanese labels, and number formats, for availability results."""

from collections.abc import Sequence
from typing import Final

from deploy.bilingual import BilingualText
from loadtest.availability.assumptions import MISSING_SHARE, NETWORK_FAILOVER

_LABELS: Final = {
    "traffic": ("traffic", "取引量"),
    "operator": ("operator", "運用者"),
    "operators": ("operator", "運用者"),
    "network_failures": ("fails over after a network fault", "ネットワーク障害での切替"),
    "reduced_service.share": ("missing services' share of payments", "停止サービスの決済比率"),
    "backup": ("backup lag", "バックアップの遅れ"),
    "node": ("server failure", "サーバ障害"),
    "disk": ("disk loss", "ディスク消失"),
    "ledger": ("ledger", "元帳"),
    "records": ("records", "記録件数"),
    "days_online": ("days online", "オンライン保持日数"),
    "bytes_per_record": ("bytes per record", "記録 1 件のバイト数"),
    "rebuild_bytes_per_s": ("rebuild rate, bytes/s", "再構築速度（バイト/秒）"),
    "rebuild_share": ("share of server failures with a rebuild", "再構築を要するサーバ障害の割合"),
    "rebuild_s": ("time to rebuild a server", "サーバ 1 台の再構築時間"),
    "old_servers": ("old servers", "旧サーバ"),
    "failure_ratio": ("failure rate relative to the design's", "設計に対する障害率の比"),
    "etcd": ("etcd host failure", "etcd ホスト障害"),
    "switch": ("network switch failure", "スイッチ障害"),
    "link": ("inter-site link failure", "サイト間回線障害"),
    "rack": ("two servers at once", "サーバ 2 台の同時障害"),
    "site": ("site outage", "サイト停止"),
    "disaster": ("site destroyed", "サイト被災"),
    "software": ("software or operator error", "ソフトウェア障害・操作ミス"),
    "maintenance": ("server maintenance", "サーバ保守"),
    "standby_maintenance": ("standby site maintenance", "待機系サイトの保守"),
    "planned_stop": ("planned stop", "計画停止"),
    "failover.leader": ("leader failover", "リーダーの障害切替"),
    "failover.follower": ("pause on losing a follower", "フォロワー停止時の中断"),
    "failover.handover": ("planned handover", "計画的なリーダー交代"),
    "failover.switch": ("network path failover", "経路の障害切替"),
    "failover.site": ("site failover", "サイトの障害切替"),
    "failover.standby": ("pause on losing the standby", "待機系停止時の中断"),
    "silent": ("silent failures", "無応答障害"),
    "silent.leader": ("failover from a silent leader", "無応答リーダーの障害切替"),
    "silent.site": ("failover from a silent site", "無応答サイトの障害切替"),
    "share": ("share of hardware failures", "ハードウェア障害に占める割合"),
    "per_year": ("per year", "年間回数"),
    "duration_s": ("duration", "継続時間"),
    "response_s": ("response time", "対応時間"),
    "payments_per_s": ("payments/s", "件/秒"),
}


def causes_label(causes: Sequence[str], separator: str = " + ") -> BilingualText:
    """Return the bilingual label for a combination of faults that causes downtime."""
    pairs = [_LABELS[each] for each in causes] or [("no write quorum", "同期先不足")]
    return BilingualText(*map(separator.join, zip(*pairs, strict=True)))


def is_failover_time(key: str) -> bool:
    """Whether an availability model input is a downtime per event, which varies by topology."""
    return key.startswith(("failover.", "silent.")) and key.endswith("_s")


def input_label(key: str) -> BilingualText:
    """Return the display label of an availability model input, such as `node.per_year`."""
    parts = [key.removesuffix("_s")] if is_failover_time(key) or key in _LABELS else key.split(".")
    return causes_label(parts, ": ")


def format_duration(seconds: float) -> str:
    """Format a duration to three significant digits in the largest fitting unit."""
    for unit, size in (("d", 86_400), ("h", 3600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.3g} {unit}"
    return "<0.01 s" if 0 < seconds < 0.01 else f"{round(seconds, 2):.3g} s"


def format_count(count: float) -> str:
    """Format an expected number of events, showing 0 only if it is exactly 0."""
    return "<0.1" if 0 < count < 0.1 else f"{count:,.{1 if 0 < count < 10 else 0}f}"


def format_availability(share: float) -> str:
    """Format an availability as a percentage, rounded down so that it never gains a nine."""
    return f"{int(share * 1e7) / 1e5:.5f}%"


def format_input(key: str, value: float) -> str:
    """Format an availability model input, with its unit if it is a duration."""
    if key == NETWORK_FAILOVER:
        return "true" if value else "false"
    if key == MISSING_SHARE:
        return f"{100 * value:.3g}%"
    if key.endswith("_s") and "per_" not in key:
        return format_duration(value)
    return f"{value:,.0f}" if value >= 1e6 else f"{value:,g}"


def format_interval(per_year: float) -> str:
    """Format the mean number of years between events, to two significant digits."""
    years = float(f"{1 / per_year:.2g}")
    return f"{years:,.0f}" if years >= 10 else f"{years:g}"
