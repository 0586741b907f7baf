"""Window files and `kessai window apply`."""

import json
import re
from contextlib import nullcontext

import click
import pytest
from msgspec.structs import replace

from deploy.cli import windows as cli
from deploy.clusters import ClusterError
from deploy.operations.service_windows import read
from kessai_wire.control_pb2 import WindowsReply
from node.ledger.commands import Service
from node.ledger.windows import Act, Stop, Window, Windows, decode_windows, encode_windows

TEXT = """\
[[window]]
id = "night"
start = 2017-05-29T03:00:00
end = 2017-05-29T04:40:00
reserve = 2017-06-10
stop = [{ what = ["PAY"], services = ["E_MONEY"], from = 03:30:00 }]
"""
START, MINUTE, DAY = 1_495_994_400_000, 60_000, 86_400_000
STOP = Stop(START + 30 * MINUTE, (Act.PAY,), (Service.E_MONEY,))
NIGHT = Window("night", START, START + 100 * MINUTE, (STOP,), START + 12 * DAY)


@pytest.fixture
def file(tmp_path):
    return tmp_path / "windows.toml"


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("E_MONEY", "e-money"),
        ('["PAY"]', '"pay"'),
        ("T03:00:00", "T03:00:00+09:00"),
        ("29T03:00:00", "28T18:00:00Z"),
        ("2017-05-29T03:00:00", '"2017/05/29 3:00"'),
        ("2017-05-29T03:00:00", '"2017-05-29 03:00"'),
        ("2017-06-10", '"2017/6/10"'),
        ("03:30:00", '"3:30"'),
        ("03:30:00", '"03:30:00+09:00"'),
        ("03:30:00", '"18:30Z"'),
    ],
)
def test_equivalent_spellings_in_a_window_file_parse_to_the_same_service_window(file, old, new):
    assert old in TEXT
    file.write_text(TEXT.replace(old, new))
    assert read(file, 1).windows == (NIGHT,)


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("E_MONEY", "E_MONY", "did you mean 'e-money'"),
        ("PAY", "PAYS", "window[0].stop[0].what[0]: expected one of PAY, CLOSE, INTERIM"),
        ('"PAY"', "", "night: stop: expected something to stop"),
        ("reserve", "reserved", "did you mean 'reserve'"),
        ("06-10", "05-28", "night: reserve: expected 2017-05-29 or later"),
        ("03:30", "04:40", "night: from: expected a time within the window"),
        ("04:40", "03:00", "night: end: expected a time after 2017-05-29 03:00"),
        ("T03:00:00", "", "window[0].start: expected a date and time"),
        ("T04:40", "T24:00", '"2017-05-29 03:00"'),
        ("2017-05-29T03:00:00", "2017/05/29 3:00", "line 3"),
        ("night", "更改1", "window[0].id: expected 1 to 40 ASCII letters"),
        ("night", r"night\n", "window[0].id: expected 1 to 40 ASCII letters"),
        ("reserve", 'passes = [""]\nreserve', "window[0].passes[0]: expected 1 to 40"),
        ("[[window]]", f"{TEXT}[[window]]", "night: two windows have this id"),
    ],
)
def test_invalid_service_window_file_is_refused_with_its_name_and_the_cause(
    file, old, new, message
):
    file.write_text(TEXT.replace(old, new))
    with pytest.raises(ClusterError, match=rf"windows\.toml: .*{re.escape(message)}"):
        read(file, 1)


class FakeLeader:
    stored = Windows(1, (NIGHT,))
    now_ms = START - DAY

    def windows(self):
        return WindowsReply(windows=encode_windows(self.stored), now_ms=self.now_ms)

    def replace_windows(self, encoded):
        assert not self.stored.refusal(decode_windows(encoded), self.now_ms)
        self.stored = decode_windows(encoded)
        return self.windows()


@pytest.fixture
def leader(monkeypatch):
    fake = FakeLeader()
    monkeypatch.setattr(cli, "connect_to_leader", lambda *_: nullcontext(fake))
    monkeypatch.setattr(cli, "record_result", lambda *_: None)
    return fake


def test_only_an_explicit_empty_list_removes_all_service_windows(file, leader, capsys):
    """An empty schedule file is rejected; only `window = []` deletes all planned maintenance."""
    file.write_text("# nothing\n")
    with pytest.raises(click.ClickException, match=r"window = \[\]"):
        cli.apply.callback(None, file)
    assert leader.stored.windows == (NIGHT,)
    file.write_text("window = []")
    cli.apply.callback(None, file)
    assert leader.stored.windows == ()
    assert "remove night: scheduled, 2017-05-29 03:00" in capsys.readouterr().err


def test_open_service_window_that_fails_newer_validation_can_still_be_extended(file, leader):
    """Maintenance that has begun can be extended, even if today's checks would reject it."""
    leader.stored, leader.now_ms = Windows(1, (replace(NIGHT, reserve_ms=START - DAY),)), START
    file.write_text(TEXT.replace("06-10", "05-28").replace("04:40", "05:00"))
    cli.apply.callback(None, file)
    assert leader.stored.windows[0].end_ms == START + 120 * MINUTE


def test_window_apply_dry_run_warns_if_a_service_window_starts_immediately(file, leader, capsys):
    leader.stored, leader.now_ms = Windows(), START
    file.write_text(TEXT)
    cli.apply.callback(None, file, dry_run=True, as_json=True)
    (change,) = json.loads(capsys.readouterr().out)["changes"]
    assert "add night: active, 2017-05-29 03:00 JST" in change
    assert "IMMEDIATELY" in change
    assert leader.stored == Windows()


@pytest.mark.parametrize("behind_ms", [0, DAY])
def test_window_apply_warns_if_the_ledgers_time_is_wrong(
    file, leader, capsys, monkeypatch, behind_ms
):
    monkeypatch.setattr(cli, "wall_ms", lambda: leader.now_ms + behind_ms)
    file.write_text(TEXT)
    cli.apply.callback(None, file)
    assert ("correct-time" in capsys.readouterr().err) == bool(behind_ms)


def test_preview_of_a_correction_names_a_window_that_it_opens(leader):
    _, opened, *_ = cli._describe_correction(leader.stored, START + DAY, DAY)
    assert re.fullmatch(r"night: active.*was ended.*IMMEDIATELY.", opened)


def test_window_apply_asks_for_confirmation_on_a_tty(leader, monkeypatch):
    monkeypatch.setattr("deploy.cli.actions.is_interactive", lambda: True)
    monkeypatch.setattr("click.termui.visible_prompt_func", lambda _: "n")
    with pytest.raises(click.Abort):
        cli.end.callback(None, "night")
    assert leader.stored.windows == (NIGHT,)
    cli.end.callback(None, "night", yes=True)
    assert leader.stored.windows == ()


def test_window_end_fails_if_another_operator_changes_windows_during_the_prompt(
    leader, monkeypatch
):
    monkeypatch.setattr(
        cli, "confirm", lambda *_, **__: setattr(leader, "stored", Windows(2, (NIGHT,)))
    )
    with pytest.raises(click.ClickException, match="another operator"):
        cli.end.callback(None, "night")


def test_window_end_command_closes_an_active_service_window_immediately(leader):
    leader.now_ms = START + MINUTE
    cli.end.callback(None, "night")
    assert leader.stored.windows == (replace(NIGHT, end_ms=START + MINUTE),)
