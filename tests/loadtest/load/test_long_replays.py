"""Replay files with many rows."""

import pytest

from deploy.inputs.tables.records import MAX_LINE_CHARS
from deploy.inputs.values import InputError
from loadtest.load.replay.compiler import compile_replay
from loadtest.load.replay.rows import ReplayFile
from loadtest.load.replay.script import Script


@pytest.mark.parametrize("broken", ['"a"b,5', "x" * MAX_LINE_CHARS], ids=["quotes", "length"])
@pytest.mark.parametrize(("amount", "line"), [("5", 103), ("five", 102)])
def test_first_error_is_reported_although_a_later_line_is_malformed(tmp_path, broken, amount, line):
    path = tmp_path / "replay.csv"
    path.write_text("seconds,amount\n" + "0,5\n" * 100 + f"0,{amount}\n{broken}\n0,5\n")
    with pytest.raises(InputError, match=f": line {line}: "):
        list(ReplayFile(path))


def test_replay_of_several_batches_has_every_step_and_the_summary_of_a_check(tmp_path):
    path = tmp_path / "replay.csv"
    sales = "".join(f"{n // 1500},5,e-money,,X{n},\n" for n in range(2500))
    path.write_text(f"seconds,amount,service,type,id,original\n{sales}2,5,e-money,reversal,,X7\n")
    replay = compile_replay(path, tmp_path / "script", terminals=1)
    top_up, *steps, reversal = Script(tmp_path / "script").steps(0)
    assert (top_up.amount, len(steps), reversal.original) == (12_500, 2500, steps[7].stan)
    assert (replay.rows, replay.setup, replay.peak_rate) == (2501, 1, 1500)
    assert compile_replay(path, None, terminals=1) == replay
