"""Each old system fails, each new one passes, and Kessai counts what the servers recorded."""

import csv
import json
import re

import pytest

from tests.compatibility.command_line import kessai
from tests.loadtest.examples.copies import Copy, Result

PASSED = Result("pass", lost=0, duplicate=0)


@pytest.mark.soak
def test_http_demo_finds_duplicates_only_without_idempotency(tmp_path):
    copy = Copy("http", tmp_path / "http")
    demo = copy.ctl("demo")
    assert demo.returncode == 0, demo.stdout + demo.stderr
    old, new = (re.findall(r"[A-Z]{4,}|\d+", row) for row in demo.stdout.splitlines()[-2:])
    duplicates = old[2]
    assert int(duplicates) > 0
    assert old == ["FAIL", "0", duplicates, "0", duplicates]
    assert new == ["PASS", "0", "0", "0", "0"]
    assert (copy.folder / "report.html").exists()
    copy.assert_nothing_is_left()


@pytest.mark.soak
def test_wallet_demo_finds_overspending_and_lost_updates_only_without_a_lock(tmp_path):
    copy = Copy("wallet", tmp_path / "wallet")
    demo = copy.ctl("demo")
    assert demo.returncode == 0, demo.stdout + demo.stderr
    old, new = (re.findall(r"[A-Z]{4,}|\d+", row) for row in demo.stdout.splitlines()[-2:])
    overdrawn, wrong = old[1:3]
    assert int(wrong) > int(overdrawn) > 0
    assert old == ["FAIL", overdrawn, wrong, overdrawn, wrong]
    assert new == ["PASS", "0", "0", "0", "0"]
    copy.assert_nothing_is_left()


@pytest.mark.soak
def test_http_retries_finds_the_duplicates_and_excess_refunds_of_the_old_system(tmp_path):
    copy = Copy("http", tmp_path / "http")
    with copy.up():
        old = copy.drill("retries", "old")
        assert min(old.duplicate, copy.affected["extra_refund"], copy.affected["excess_refund"]) > 0
        assert old == Result("fail", *copy.count("old"))
        assert copy.drill("retries", "new") == PASSED


@pytest.mark.soak
def test_http_partition_loses_payments_only_with_asynchronous_replication(tmp_path):
    copy = Copy("http", tmp_path / "http")
    with copy.up():
        old = copy.drill("partition.toml", "old")
        assert old.lost > 0
        assert old == Result("fail", *copy.count("old"))
        assert copy.drill("partition.toml", "new") == PASSED
        assert copy.count("new") == (0, 0)


@pytest.mark.soak
@pytest.mark.alone  # the charges must be listed before the primary discards them, after 20 s
def test_loss_behind_a_weak_health_check_is_found_by_a_later_listing(tmp_path):
    copy = Copy("http", tmp_path / "http")
    with copy.up():
        assert copy.drill("partition.toml", "weak") == PASSED
        lost, _ = copy.count("old")
        later = kessai(
            "verify", copy.run["evidence"], "--system", copy.folder / "weak.py", "--json"
        )
        assert later.exit_code == 1
        assert sum(each["payments"] for each in json.loads(later.stdout)["losses"]) == lost > 0


@pytest.mark.soak
def test_iso8583_terminals_charge_twice_if_they_retry_but_not_if_they_reverse(tmp_path):
    copy = Copy("iso8583", tmp_path / "iso8583")
    with copy.up():
        old = copy.drill("lossy.toml", "old")
        assert old.duplicate > 0
        assert old == Result("fail", *copy.count("old"))
        assert copy.drill("lossy.toml", "new") == PASSED
        assert copy.count("new") == (0, 0)


@pytest.mark.soak
def test_patroni_failover_loses_payments_only_with_asynchronous_replication(tmp_path):
    copy = Copy("postgres", tmp_path / "postgres")
    with copy.up():
        old = copy.drill("failover.toml", "old")
        assert min(old.lost, copy.affected["missing_refund"]) > 0
        assert old == Result("fail", *copy.count("old"))
        assert copy.drill("failover.toml", "new") == PASSED
        assert copy.count("new") == (0, 0)
        for system in ("old", "new"):
            logs = (copy.folder / "state" / "log").glob(f"{system}-*.log")
            assert any("promoted self to leader" in log.read_text() for log in logs)


@pytest.mark.soak
def test_hasty_cutover_loses_what_only_one_database_has_and_the_careful_one_passes(tmp_path):
    import psycopg

    copy = Copy("cutover", tmp_path / "cutover")

    def read_ids(name):
        state = copy.folder / "state"
        port, password = ((state / each).read_text() for each in (f"{name}.port", "password"))
        with psycopg.connect(f"postgresql://postgres:{password}@127.0.0.1:{port}/{name}") as db:
            return {id_ for (id_,) in db.execute("SELECT id FROM charges")}

    with copy.up():
        assert copy.drill("rehearsal.toml", "careful") == PASSED
        assert copy.count("service") == (0, 0)
        assert all(each["earlier_payments"][0]["approved"] for each in copy.run["operations"])
        hasty = copy.drill("rehearsal.toml", "hasty")
        assert hasty == Result("fail", *copy.count("service"))
        old, new = read_ids("old"), read_ids("new")
    with open(f"{copy.run['evidence']}/wrong-payments.csv", encoding="utf-8-sig") as file:
        rows = list(csv.DictReader(file))
    assert {(row["id"], row["command"]) for row in rows} == {
        *((id_, "cutover") for id_ in old - new),
        *((id_, "rollback") for id_ in new - old),
    }
    notes = {(row["command"], row["note"]) for row in rows if row["note"]}  # only sales have one
    assert notes == {("cutover", "old"), ("rollback", "new")}
    assert min(each["lost"] for each in copy.run["operations"]) > 0
