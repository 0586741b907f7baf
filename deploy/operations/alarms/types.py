"""An alarm, and the kinds of alarm with their severities and runbooks."""

from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from coordinator.runtime.installation import doc_path


def runbook_path(name: str) -> str:
    """Return a runbook's path in the source tree, which is the same in every installation."""
    return f"docs/operations/{name}.md"


class AlarmType(NamedTuple):
    """The severity, runbook and summary of one kind of alarm.

    `runbook` is a page in docs/operations. `{}` in `summary_ja` stands for the subject.
    An `advisory` alarm can be active while every process is up and in sync.
    """

    severity: Literal["critical", "warning"]
    runbook: str
    summary_ja: str
    advisory: bool = False


ALARM_TYPES: Final = {
    "unavailable": AlarmType("critical", "two-nodes-lost", "決済停止"),
    "ledger-missing": AlarmType("critical", "backup", "台帳がありません、復元が必要"),
    "configuration-missing": AlarmType(
        "critical", "etcd-restored", "etcd にクラスタの構成がありません"
    ),
    "disk-full-outage": AlarmType("critical", "disk-full", "{} のディスクが満杯で決済停止"),
    "cluster-mismatch": AlarmType("critical", "wrong-place", "別クラスタのノードが混在"),
    "failover-proposed": AlarmType("critical", "active-site-lost", "サイト切替の提案"),
    "etcd-unavailable": AlarmType("critical", "etcd-away", "etcd が応答せず、リーダー交代不可"),
    "etcd-full": AlarmType("critical", "etcd-full", "etcd が容量超過、リーダー交代不可"),
    "etcd-faulty": AlarmType("critical", "etcd-restored", "etcd が破損、リーダー交代不可"),
    "overloaded": AlarmType("warning", "overload", "{} が過負荷、要求の一部を拒否"),
    "handshake-backlog": AlarmType(
        "warning", "overload", "{} で新規接続が TLS ハンドシェイク待ち", advisory=True
    ),
    "handshake-queue-off": AlarmType(
        "warning", "overload", "{} で新規接続の待ち行列が無効", advisory=True
    ),
    "slow-node": AlarmType("warning", "slow-node", "{} が他のノードより大幅に低速", advisory=True),
    "slow-site": AlarmType("warning", "slow-node", "サイト {} のディスクが低速", advisory=True),
    "services-limited": AlarmType(
        "warning", "promotion-with-loss", "サイト {} は一部サービスのみ", advisory=True
    ),
    "standby-down": AlarmType("warning", "standby-site-lost", "待機系サイト {} が停止または孤立"),
    "standby-stalled": AlarmType("warning", "link-lost", "待機系サイト {} への一括送信が停止"),
    "standby-out-of-sync": AlarmType("warning", "link-lost", "縮退運転：サイト {} は同期外"),
    "link-down": AlarmType("warning", "network-fault", "通信経路 {} が不通", advisory=True),
    "link-one-way": AlarmType("warning", "network-fault", "通信経路 {} が片方向", advisory=True),
    "link-lossy": AlarmType(
        "warning", "network-fault", "通信経路 {} でパケット損失", advisory=True
    ),
    "link-slow": AlarmType("warning", "network-fault", "通信経路 {} が遅延", advisory=True),
    "leader-relayed": AlarmType(
        "warning", "network-fault", "端末がリーダー {} に直接届きません", advisory=True
    ),
    "cut-off-from-etcd": AlarmType(
        "warning", "network-fault", "{} は稼働中ですが etcd と不通", advisory=True
    ),
    "etcd-member-cut-off": AlarmType("warning", "network-fault", "etcd {} が他のメンバーと不通"),
    "node-unreachable": AlarmType("warning", "node-lost", "{} が応答しません"),
    "replica-discarded": AlarmType("warning", "promotion-with-loss", "{} のディスクは放棄済み"),
    "node-halted": AlarmType("warning", "disk-lost", "{} が自ら停止"),
    "page-checksums-off": AlarmType(
        "warning", "disk-sizing", "{} がページ破損を検出できません", advisory=True
    ),
    "replica-unstable": AlarmType(
        "warning", "slow-node", "{} の応答が遅く、同期対象から除外", advisory=True
    ),
    "not-in-sync": AlarmType("warning", "node-lost", "{} は同期外"),
    "snapshot-repeated": AlarmType("warning", "long-absence", "{} がスナップショットを再取得"),
    "falling-behind": AlarmType("warning", "long-absence", "{} の遅れが縮まりません"),
    "no-redundancy": AlarmType(
        "warning", "two-nodes-lost", "次の故障で決済停止のおそれ", advisory=True
    ),
    "etcd-member-slow": AlarmType(
        "warning", "etcd-member-lost", "etcd {} のディスクが低速", advisory=True
    ),
    "no-automatic-failover": AlarmType(
        "warning", "coordinator-lost", "サイト {} を失っても自動切替は不可"
    ),
    "etcd-member-down": AlarmType("warning", "etcd-member-lost", "etcd {} 停止"),
    "coordinator-down": AlarmType("warning", "coordinator-lost", "監視役 {} が応答なし"),
    "certificate-expiring": AlarmType(
        "warning", "certificates", "{} の証明書の期限が間近", advisory=True
    ),
    "ledger-time-wrong": AlarmType(
        "critical", "clock-wrong", "台帳の時刻がずれています", advisory=True
    ),
    "clock-skew": AlarmType("warning", "clock-wrong", "{} の時刻がずれています", advisory=True),
    "reference-numbers-low": AlarmType(
        "warning", "disk-sizing", "取引の参照番号の残りが僅少", advisory=True
    ),
    "failover-paused": AlarmType(
        "warning", "pause-failover", "自動サイト切替を一時停止中（{}）", advisory=True
    ),
    "certificate-rejected": AlarmType("critical", "certificates", "手元の証明書が無効、状態不明"),
    "topology-mismatch": AlarmType(
        "warning", "reconfigure", "構成ファイルが稼働中の構成と不一致", advisory=True
    ),
    "reconfiguration-unfinished": AlarmType(
        "warning", "reconfigure", "構成変更が未完了", advisory=True
    ),
    "disk-full": AlarmType("warning", "disk-full", "{} のディスクが満杯"),
    "ballast-missing": AlarmType("warning", "disk-full", "{} の予備領域なし", advisory=True),
    "disk-low": AlarmType("warning", "disk-full", "{} のディスクの空きが僅少", advisory=True),
    "rebuild-space-low": AlarmType(
        "warning", "disk-sizing", "{} は再構築に必要な空き容量が不足", advisory=True
    ),
    "node-rejected": AlarmType(
        "warning", "wrong-place", "{} を名乗るプロセスを拒否中", advisory=True
    ),
    "settings-invalid": AlarmType("warning", "wrong-place", "{} の設定ファイルが不正"),
    "backup-stale": AlarmType("warning", "backup", "バックアップが停滞", advisory=True),
    "retention-stalled": AlarmType(
        "warning", "backup", "古い取引のアーカイブが停滞", advisory=True
    ),
    "retention-blocked": AlarmType(
        "warning", "backup", "日計のない古い取引が台帳に残存", advisory=True
    ),
    "acquirer-down": AlarmType(
        "critical", "acquirer-down", "接続先 {} が不通、該当の決済を拒否", advisory=True
    ),
    "acquirer-mismatch": AlarmType(
        "critical", "acquirer-down", "ノード間で接続先の設定が不一致", advisory=True
    ),
    "acquirer-log-format": AlarmType(
        "critical", "acquirer-down", "更新が未完了で接続先を利用不可", advisory=True
    ),
    "acquirer-unreachable": AlarmType(
        "warning", "acquirer-down", "待機ノードが接続先 {} と不通", advisory=True
    ),
    "acquirer-backup-address": AlarmType(
        "warning", "acquirer-down", "接続先 {} は予備アドレスで接続中", advisory=True
    ),
    "acquirer-late": AlarmType(
        "warning", "acquirer-down", "接続先 {} の応答が遅延または欠落", advisory=True
    ),
    "acquirer-backlog": AlarmType(
        "warning", "acquirer-down", "接続先 {} への電文が滞留", advisory=True
    ),
    "acquirer-unconfigured": AlarmType(
        "warning", "acquirer-down", "未設定の接続先 {} 宛てに電文", advisory=True
    ),
    "acquirer-rejected": AlarmType(
        "warning", "acquirer-down", "接続先 {} が電文を拒否、要照合", advisory=True
    ),
    "acquirer-reversals-unmatched": AlarmType(
        "warning", "acquirer-down", "接続先 {} が取消の元取引を特定できず", advisory=True
    ),
    "database-unavailable": AlarmType("critical", "database", "DB を利用できず決済停止"),
    "database-unreachable": AlarmType("warning", "database", "{} が DB を利用できません"),
    "database-degraded": AlarmType("warning", "database", "縮退運転：保存先はサイト {} のみ"),
    "database-server-down": AlarmType("warning", "database", "DB サーバー {} に異常"),
    "database-index-low": AlarmType("warning", "database", "バッチ番号の残りが僅少", advisory=True),
    "database-damaged": AlarmType(
        "critical", "database", "DB のデータが破損、一部の決済を拒否", advisory=True
    ),
    "database-rolled-back": AlarmType(
        "critical", "database", "DB が巻き戻り、取引欠落のおそれ", advisory=True
    ),
    "database-checksums-off": AlarmType(
        "warning", "database", "DB が破損を検出できません", advisory=True
    ),
    "database-standby-unsafe": AlarmType(
        "warning", "database", "DB の同期スタンバイが不適切", advisory=True
    ),
    "database-grant-missing": AlarmType(
        "warning", "database", "DB の権限不足で番号重複のおそれ", advisory=True
    ),
    "database-warning": AlarmType("warning", "database", "DB サーバーが警告を出力", advisory=True),
    "revocation-unavailable": AlarmType("warning", "database", "etcd 停止中、証明書を失効不可"),
}
"""By code. Codes are public: `kessai status --json` prints them."""


@dataclass(frozen=True, slots=True)
class Alarm:
    """A cluster condition that needs an operator's attention.

    `kind` is a key of `ALARM_TYPES`; `about` is the node, site or other subject, if any.
    Several are joined with ", ". `affects` names the nodes or sites concerned, if `about` does not.
    `specific_runbook` replaces the runbook of its type, where the right one depends on the state.
    """

    kind: str
    sentence: str
    about: str = ""
    affects: frozenset[str] | None = None
    specific_runbook: str = ""

    @property
    def subjects(self) -> frozenset[str]:
        """The names of the processes, sites or acquirers that the alarm concerns."""
        return frozenset(self.about.split(", ")) if self.affects is None else self.affects

    @property
    def type(self) -> AlarmType:
        """The definition of this kind of alarm, with its severity and runbook."""
        return ALARM_TYPES[self.kind]

    @property
    def summary_ja(self) -> str:
        """The alarm's summary in Japanese."""
        return self.type.summary_ja.format(self.about)

    @property
    def runbook(self) -> str:
        """The name of the page in docs/operations that applies."""
        return self.specific_runbook or self.type.runbook

    @property
    def runbook_path(self) -> str:
        """The runbook's path in the source tree."""
        return runbook_path(self.runbook)

    @property
    def runbook_file(self) -> str:
        """The runbook's path in this installation."""
        return doc_path(f"operations/{self.runbook}.md")
