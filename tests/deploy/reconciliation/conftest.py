"""Runs `kessai acquirer reconcile` without a cluster, on the ledger of a `TradingDay`."""

import json
from contextlib import nullcontext

import pytest
from click.testing import CliRunner

from deploy.cli import acquirer_reconcile
from deploy.operations.ledger_export import verify_export
from deploy.topology import find
from loadtest.cli.validate.command import validate
from tests.deploy.reconciliation.trading_day import TradingDay, format_csv

TOPOLOGY = find("renewed-acquirers")


@pytest.fixture
def day():
    """A day with one sale on which both sides agree."""
    day = TradingDay()
    day.pay(amount=777)
    return day


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Return a function that runs the command on a day's ledger, and on its file or on `text`."""
    monkeypatch.setattr("deploy.cli.options.with_certificates", lambda topology, _: topology)

    def run(day, *options, text=None, export=None, name="daily.csv", topology=TOPOLOGY):
        monkeypatch.setattr("deploy.cli.options._local_topology", lambda: topology)
        lines = day.export() if export is None else export
        monkeypatch.setattr(
            acquirer_reconcile,
            "open_current_ledger",
            lambda _: nullcontext(lambda _: verify_export(lines, 0)),
        )
        text = format_csv(day.rows()) if text is None else text
        path = tmp_path / name
        (tmp_path / name.partition("#")[0]).write_bytes(
            text if isinstance(text, bytes) else text.encode()
        )
        command = acquirer_reconcile.reconcile
        return CliRunner().invoke(command, [str(path), *options], catch_exceptions=False)

    return run


@pytest.fixture
def previous(tmp_path):
    """Return a function that saves rows, and gives the option that names them."""

    def previous(rows):
        path = tmp_path / "previous.csv"
        path.write_text(format_csv(rows))
        return "--previous", str(path)

    return previous


@pytest.fixture
def listed(run):
    """Return a function that gives each finding's category, RRN and amounts."""

    def listed(day, *options, **inputs):
        result = run(day, "--json", *options, **inputs)
        assert result.exit_code in (0, 1), result.output
        document = json.loads(result.stdout)
        found = [
            (each["category"], each["rrn"], each["acquirer_minor"], each["ledger_minor"])
            for each in document["findings"]
        ]
        agrees = all(each[0] in ("not_delivered", "fee_or_payout", "at_cut_off") for each in found)
        assert (document["agrees"], result.exit_code) == (agrees, 0 if agrees else 1)
        accounts = document["accounts"]
        for key, read in accounts["read"].items():
            assert sum(each[key] for each in accounts["categories"].values()) == read
        return found

    return listed


@pytest.fixture
def draft(tmp_path):
    """Return a function that drafts a mapping from a daily file, and gives its path."""

    def draft(text, *options):
        (tmp_path / "clean.csv").write_text(text, encoding="utf-8")
        target = tmp_path / "rules.toml"
        target.unlink(missing_ok=True)
        arguments = [str(tmp_path / "clean.csv"), "--write-map", str(target), *options]
        done = CliRunner().invoke(validate, arguments, catch_exceptions=False)
        assert done.exit_code == 0, done.output
        return target

    return draft
