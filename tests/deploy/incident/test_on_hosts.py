"""`kessai incident` on seven hosts with systemd and sshd, whose clocks disagree."""

import json
import secrets
import shlex
import tarfile
from datetime import UTC, datetime

import pytest
import tomlkit

from deploy.backup import keys
from deploy.local.tools import faketime
from deploy.merchants.notices.signing import merchant_secret
from loadtest.drills.definition.drill import path_of
from tests.deploy.hosts.lab import RELAXED_TIMINGS, STAGING, STAGING_HOSTS, Lab
from tests.deploy.hosts.payer import paying
from tests.deploy.incident.archives import (
    STEPS,
    leaked,
    outage_kinds,
    read_entries,
    read_files,
    read_key_moments,
)
from tests.waiting import until

pytestmark = pytest.mark.soak

SKEW_S = {"tokyo-1": 40, "osaka-1": -40, "osaka-3": -40}
OUTAGE = ["fault", "detection", "failover", "payment"]
SERVICE = """
[[hosts.services]]
name = "exporter"
command = ["exporter", "-t", "topology.toml"]
certificates = ["watcher"]
files = ["secrets.env"]
"""
SMTP_PASSWORD, WEBHOOK_KEY = secrets.token_urlsafe(12), secrets.token_hex(32)
# Run by a1's unit before each start, so that its lines are in a1's log.
LEAKY_UNIT = "[Service]\nExecStartPre=/bin/cat /etc/kessai/a1/leak\n"


def skew_clock(lab, host, offset_s):
    """Shifts the clock of a host's system log and sudo commands. Containers share the real one.

    Nodes keep the real clock until they get /etc/skew too, because a drill refuses their alarm.
    """
    lab.run("scp", faketime.find(), f"root@{host}:/usr/lib/faketime.so")
    drop_ins = "/etc/systemd/system/systemd-journald.service.d"
    variables = (
        f"LD_PRELOAD=/usr/lib/faketime.so FAKETIME={offset_s:+d} FAKETIME_DONT_FAKE_MONOTONIC=1 "
        "FAKETIME_FORCE_MONOTONIC_FIX=0 FAKETIME_DISABLE_SHM=1 NO_FAKE_STAT=1"
    )
    lab.on(
        host,
        f"printf '%s\\n' {variables} >/etc/skew && mkdir {drop_ins} && "
        f"printf '[Service]\\nEnvironmentFile=/etc/skew\\n' >{drop_ins}/skew.conf && "
        "echo 'Defaults env_file=/etc/skew' >/etc/sudoers.d/skew && "
        "systemctl daemon-reload && systemctl restart systemd-journald",
    )


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    faketime.find()
    with Lab(tmp_path_factory.mktemp("hosts")) as lab:
        variables = f"KESSAI_SMTP_PASSWORD={SMTP_PASSWORD}\nKESSAI_WEBHOOK_KEY={WEBHOOK_KEY}\n"
        (lab.folder / "secrets.env").write_text(variables)
        lab.install(STAGING.read_text() + SERVICE + RELAXED_TIMINGS, start=False)
        for host, offset_s in SKEW_S.items():
            skew_clock(lab, host, offset_s)
        lab.kessai("up")
        lab.await_healthy()
        yield lab


def now():
    return datetime.now(UTC).isoformat()


def collect(lab, since, name, *options):
    return lab.json("incident", "collect", "--since", since, "--out", f"{name}.tar.gz", *options)


def plant_secrets(lab):
    """Makes a1 log real secrets of every kind at its next start. Returns the values to look for."""
    pem = lab.on("tokyo-1", "cat /etc/kessai/a1/certificates/a1/certificate.pem").stdout
    key = pem[pem.index("-----BEGIN PRIVATE") : pem.index("-----END PRIVATE KEY-----") + 25]
    keys.generate(lab.folder / "backup.key")
    backup_key = (lab.folder / "backup.key").read_text().split()[-1]
    webhook_secret = merchant_secret(WEBHOOK_KEY.encode(), "SHOP-1")
    host_only, in_url, in_dsn, token = (secrets.token_urlsafe(12) for _ in range(4))
    leak = (
        f"planted\n{key}\n{backup_key}\nsigning with {webhook_secret} from {WEBHOOK_KEY}\n"
        f"login failed for {SMTP_PASSWORD} and {host_only}\n"
        f"postgresql://kessai:{in_url}@localhost/kessai or user=kessai password='{in_dsn}'\n"
        f'card_token: "{token}", tok-demo-0001, 4111 1111 1111 1111\n'
    )
    unit = "/etc/systemd/system/kessai-node@a1.service.d/leak.conf"
    lab.on(
        "tokyo-1",
        f"printf %s {shlex.quote(leak)} >/etc/kessai/a1/leak && "
        f"echo PGPASSWORD={host_only} >/etc/kessai/a1/environment && "
        f"printf %s {shlex.quote(LEAKY_UNIT)} >{unit} && systemctl daemon-reload",
    )
    values = [backup_key, webhook_secret, WEBHOOK_KEY, SMTP_PASSWORD, host_only, in_url, in_dsn]
    return [*key.splitlines()[1:-1], *values, token, "tok-demo-0001", "4111 1111 1111 1111"]


def test_timeline_of_a_site_loss_drill_is_in_order_and_has_no_secret(lab):
    planted = plant_secrets(lab)
    drill = tomlkit.parse(path_of("site-loss").read_text())
    del drill["thresholds"]["longest_gap_ms"], drill["thresholds"]["failed"]
    (lab.folder / "loss.toml").write_text(tomlkit.dumps(drill))
    since = now()
    lab.kessai("drill", "run", "loss.toml", "--on=ssh", "--rate=10", "--confirm=staging")
    lab.await_healthy()
    # Another operator has no evidence of the drill: the hosts' logs must be enough.
    (lab.state / "evidence").rename(lab.state / "elsewhere")
    result = collect(lab, since, "drill")
    archive, page = lab.folder / result["archive"], lab.folder / result["timeline"]

    assert result["gaps"] == []
    assert outage_kinds(page) == OUTAGE
    (recovery,) = result["recoveries"]
    fault, detection, failover, payment = (recovery[step] for step in STEPS)
    assert fault["at_ms"] < detection["at_ms"] <= failover["at_ms"] < payment["at_ms"]
    assert (fault["event"], fault["host"][:5]) == ("fault-injected", "tokyo")
    assert (failover["event"], payment["host"][:5]) == ("site-switch", "osaka")
    for host in result["hosts"]:
        clock = host["clock"]
        assert abs(clock["offset_ms"] - 1000 * SKEW_S.get(host["name"], 0)) <= clock["error_ms"] + 1
        assert host["facts"]["package"]
    entries = read_entries(archive)
    (killed,) = (each for each in entries if each["message"] == "kill a1")
    assert killed["at_ms"] < payment["at_ms"] < killed["logged_ms"]  # uncorrected, it came last
    restarted = {each["process"] for each in entries if each["event"] == "started"}
    assert restarted == {"a1", "a2", "a3", "e1", "ca"}
    files = read_files(archive)
    assert {"status.json", "events.json", "metrics/b1.prom", "metrics/e3.prom"} <= set(files)
    assert {"settings/a1/settings.json", "settings/e1/etcd.env", "topology.json"} <= set(files)

    raw_log = lab.on("tokyo-1", "journalctl --output=cat --unit=kessai-node@a1").stdout
    assert all(each in raw_log for each in planted)
    assert b"planted" in files["logs/tokyo-1/a1.log"]
    assert leaked(archive, planted) == []
    assert lab.json("incident", "scan", archive)["findings"] == []

    (lab.folder / "raw.log").write_text(raw_log)
    with tarfile.open(lab.folder / "raw.tar.gz", "w:gz") as tar:
        tar.add(lab.folder / "raw.log", "raw.log")
    scanned = lab.kessai("incident", "scan", "raw.tar.gz", "--json", check=False)
    assert scanned.returncode == 1
    assert {each["kind"] for each in json.loads(scanned.stdout)["findings"]} == {
        *("private key", "backup key", "webhook secret", "known secret", "password in a URL"),
        *("labelled secret", "card token", "card number"),
    }

    (lab.state / "elsewhere").rename(lab.state / "evidence")
    assert collect(lab, since, "own")["recoveries"][0]["fault"]["host"] == "operator"
    blind = collect(lab, since, "blind", "--no-drills")
    assert blind["recoveries"][0]["fault"]["event"] == "exited"


def test_certificate_renewal_and_restart_are_key_moments(lab):
    since = now()
    lab.kessai("certificates", "renew")
    lab.kessai("bundle")
    lab.playbook("install.yml", "-e", "allow_drills=true", "--limit", "osaka-2")
    for name in ("b2", "cb"):
        lab.await_success("osaka-2", f"journalctl -t kessai-{name} | grep 'certificate.pem is now'")
    lab.kessai("restart", "a3")
    moments = read_key_moments(lab.folder / collect(lab, since, "renewal")["timeline"])
    assert any(kind == "certificate" and "certificate.pem is now" in text for kind, text in moments)
    assert any(kind == "restart" and "a3" in text for kind, text in moments)
    assert any(kind == "change" and "restart-requested" in text for kind, text in moments)


def test_timeline_shows_a_failover_while_the_lost_site_etcd_and_a_hung_host_are_silent(lab):
    for host, node in (("osaka-1", "b1"), ("osaka-3", "b3"), ("tokyo-1", "a1")):
        lab.on(host, f"cat /etc/skew >>/etc/kessai/{node}/environment")
        lab.kessai("restart", node)
    lab.await_healthy()
    was_active = lab.json("status")["active_site"]
    city = {"a": "tokyo", "b": "osaka"}[was_active]
    lost = [host for host in STAGING_HOSTS if host.startswith(city)]
    since = now()
    with paying(lab):
        unplug = [f"ip link set to-{lab.addresses[host].split('.')[-1]} down" for host in lost]
        lab.run("sh", "-ec", "; ".join(unplug))

        def has_failed_over():
            status = json.loads(lab.kessai("status", "--json", check=False).stdout)
            return status["leader"] and status["active_site"] != was_active

        until(has_failed_over)
        lab.kessai("pay", "--deadline", "120")
    # The witness's etcd member was the second of three, and its disk now hangs the reader.
    lab.on("nagoya-1", "systemctl stop kessai-etcd@e3; mkfifo /etc/kessai/cw/environment")
    result = collect(lab, since, "unplugged", "--timeout=30s")

    missing = {(gap["source"], gap["what"]) for gap in result["gaps"]}
    assert {(host, "logs and settings") for host in (*lost, "nagoya-1")} <= missing
    assert ("etcd", "events") in missing
    assert {host["name"] for host in result["hosts"] if not host["clock"]} == set(lost)
    assert outage_kinds(lab.folder / result["timeline"]) == OUTAGE
    assert result["recoveries"][0]["fault"]["origin"] == "inferred"
    lab.await_success("nagoya-1", "! grep -sq 'import json, sys, type[s]' /proc/[0-9]*/cmdline")
