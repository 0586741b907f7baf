"""The alert rules in a Prometheus that scrapes and evaluates once a minute, its default."""

import subprocess

import pytest
import yaml

from deploy.monitoring import config
from tests.deploy.monitoring import tools
from tests.deploy.monitoring.test_monitoring import ALERTS, RULES

NODE, BACKUP = 'job="kessai-node"', 'job="kessai-backup"'
UPLOAD = "kessai_backup_last_upload_timestamp_seconds{}"
SNAPSHOT = "kessai_backup_last_snapshot_timestamp_seconds{}"
HEALTHY = {
    f"up{{{NODE}}}": lambda s: 1,
    f"up{{{BACKUP}}}": lambda s: 1,
    f"process_start_time_seconds{{{NODE}}}": lambda s: min(s // 120, 3),  # three restarts
    "kessai_serving{}": lambda s: 1,
    "kessai_alarms{}": lambda s: 0,
    'kessai_alarm{kind="etcd-full"}': lambda s: 1 if s // 60 == 3 else "stale",
    'kessai_redundancy_lost{about="a1"}': lambda s: int(s // 240 == 1),  # a rolling restart
    'kessai_redundancy_lost{about="a2"}': lambda s: int(s // 240 == 2),
    "kessai_site_failover_timestamp_seconds{}": lambda s: -1800,
    "kessai_settlements_total{}": lambda s: s,
    'kessai_refused_total{reason="no_quorum"}': lambda s: 9000 * (s > 300),  # one failover
    'kessai_settlement_seconds_bucket{le="0.5"}': lambda s: s,
    'kessai_settlement_seconds_bucket{le="1.0"}': lambda s: s + 9000 * (s > 300),
    'kessai_settlement_seconds_bucket{le="+Inf"}': lambda s: s + 9000 * (s > 300),
    "kessai_disk_free_bytes{}": lambda s: 16,
    "kessai_disk_size_bytes{}": lambda s: 100,
    "kessai_disk_full{}": lambda s: 0,
    "kessai_data_damaged{}": lambda s: 0,
    "kessai_rebuild_archives{}": lambda s: 0,
    "kessai_node_slow{}": lambda s: 0,
    "kessai_site_slow{}": lambda s: 0,
    "kessai_etcd_reachable{}": lambda s: int(s // 60 != 3),
    'etcd_mvcc_db_total_size_in_bytes{job="kessai-etcd"}': lambda s: 79,
    'etcd_disk_wal_fsync_duration_seconds_sum{job="kessai-etcd"}': lambda s: 9 * s,
    'etcd_disk_wal_fsync_duration_seconds_count{job="kessai-etcd"}': lambda s: 100 * s,
    'etcd_server_quota_backend_bytes{job="kessai-etcd"}': lambda s: 100,
    "kessai_certificate_expiry_timestamp_seconds{}": lambda s: 4 * 86_400,
    'kessai_build_info{version="1"}': lambda s: 1,
    UPLOAD: lambda s: s - 8,
    SNAPSHOT: lambda s: -24 * 3600,
    "kessai_backup_errors_total{}": lambda s: 3 * (s > 600),
    "kessai_retention_errors_total{}": lambda s: 3 * (s > 600),
    'kessai_acquirer_payments_total{result="approved"}': lambda s: s,
    'kessai_acquirer_payments_total{result="refused"}': lambda s: 9000 * (s > 300),
    'kessai_acquirer_response_seconds_bucket{acquirer="a",le="0.1"}': lambda s: 999 * s,
    'kessai_acquirer_response_seconds_bucket{acquirer="a",le="3.0"}': lambda s: 999 * s,
    'kessai_acquirer_response_seconds_bucket{acquirer="a",le="+Inf"}': lambda s: 999 * s,
    "kessai_acquirer_invalid_messages_total{}": lambda s: 3 * (s > 600),
}
"""Each series' value at a time in seconds, with the brief faults that must not raise an alert."""

BROKEN = HEALTHY | {
    f"up{{{BACKUP}}}": lambda s: 0,
    f"process_start_time_seconds{{{NODE}}}": lambda s: s,
    "kessai_serving{}": lambda s: 0,
    "kessai_alarms{}": lambda s: "stale",
    'kessai_alarm{kind="etcd-full"}': lambda s: 1,
    'kessai_redundancy_lost{about="a1"}': lambda s: 1,
    "kessai_site_failover_timestamp_seconds{}": lambda s: 0,
    'kessai_refused_total{reason="no_quorum"}': lambda s: s,
    'kessai_settlement_seconds_bucket{le="0.5"}': lambda s: 0,
    "kessai_disk_free_bytes{}": lambda s: 4,
    "kessai_disk_full{}": lambda s: 1,
    "kessai_data_damaged{}": lambda s: 1,
    "kessai_rebuild_archives{}": lambda s: 1,
    "kessai_node_slow{}": lambda s: 1,
    "kessai_site_slow{}": lambda s: 1,
    "kessai_etcd_reachable{}": lambda s: 0,
    'etcd_mvcc_db_total_size_in_bytes{job="kessai-etcd"}': lambda s: 81,
    'etcd_disk_wal_fsync_duration_seconds_sum{job="kessai-etcd"}': lambda s: 11 * s,
    "kessai_certificate_expiry_timestamp_seconds{}": lambda s: 86_400,
    'kessai_build_info{version="2"}': lambda s: 1,
    UPLOAD: lambda s: 0,
    SNAPSHOT: lambda s: -26 * 3600,
    "kessai_backup_errors_total{}": lambda s: s // 180,
    "kessai_retention_errors_total{}": lambda s: s // 600,
    'kessai_acquirer_payments_total{result="refused"}': lambda s: s,
    'kessai_acquirer_response_seconds_bucket{acquirer="b",le="0.1"}': lambda s: 0,
    'kessai_acquirer_response_seconds_bucket{acquirer="b",le="3.0"}': lambda s: s,
    'kessai_acquirer_response_seconds_bucket{acquirer="b",le="+Inf"}': lambda s: s,
    "kessai_acquirer_invalid_messages_total{}": lambda s: s // 180,
}

GROWING = {
    f"up{{{NODE}}}": lambda s: 1,
    "kessai_serving{}": lambda s: 1,
    "kessai_alarms{}": lambda s: 0,
    "kessai_ledger_bytes{}": lambda s: s,
    "kessai_disk_free_bytes{}": lambda s: 29 * 86_400,
}
"""A disk that will be full in 29 days. The forecast needs six hours of history."""


def case(series, phase_s, minutes, expected):
    """A test that exactly the `expected` alerts fire, with scrapes `phase_s` after each minute."""

    def values(value_at):
        scrapes = (str(value_at(60 * minute + phase_s)) for minute in range(minutes))
        return "_ " * phase_s + " _x59 ".join(scrapes)

    fired = f'group by (alertname) (last_over_time(ALERTS{{alertstate="firing"}}[{minutes}m]))'
    samples = [{"labels": f'{{alertname="{name}"}}', "value": 1} for name in expected]
    return {
        "name": f"phase {phase_s}",
        "interval": "1s",
        "input_series": [
            {"series": name.replace("{", '{cluster="c",'), "values": values(value_at)}
            for name, value_at in series.items()
        ],
        "promql_expr_test": [{"expr": fired, "eval_time": f"{minutes}m", "exp_samples": samples}],
    }


def run_promtool(folder, cases):
    document = {
        "rule_files": [str(config.FILES / "rules.yml")],
        "evaluation_interval": "1m",
        "group_eval_order": [group["name"] for group in yaml.safe_load(RULES)["groups"]],
        "tests": cases,
    }
    (file := folder / "cases.yml").write_text(yaml.safe_dump(document))
    subprocess.run([tools.find("promtool"), "test", "rules", file], check=True)


def test_every_rule_group_sets_its_own_interval():
    assert {group["interval"] for group in yaml.safe_load(RULES)["groups"]} == {"5s", "15s"}


@pytest.mark.soak
def test_no_alert_fires_for_a_healthy_cluster_at_any_scrape_phase(tmp_path):
    """No Prometheus alert fires on healthy metrics, whatever the offset of the scrape times."""
    run_promtool(tmp_path, [case(HEALTHY, phase_s, 25, []) for phase_s in (0, 1, 7, 30, 59)])


@pytest.mark.soak
def test_every_alert_fires_for_a_lasting_fault_at_any_scrape_phase(tmp_path):
    """Each Prometheus alert fires on a lasting fault, whatever the offset of the scrape times."""
    unmonitored, filling = {"KessaiNotMonitored"}, {"KessaiDiskFillingUp"}
    cases = [case({}, 0, 5, unmonitored)]
    for phase_s in (0, 1, 59):
        cases.append(case(BROKEN, phase_s, 65, ALERTS.keys() - unmonitored - filling))
        cases.append(case(GROWING, phase_s, 7 * 60 + 5, filling))
    run_promtool(tmp_path, cases)
