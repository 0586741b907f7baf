"""`kessai cutover rehearse --replay --junit` as a CI gate, on real nodes."""

import sys
from functools import partial
from pathlib import Path
from xml.etree import ElementTree

import pytest

from deploy.topology import DEFAULT
from loadtest.cli import cutover
from loadtest.cli.drill import execution
from tests.compatibility.command_line import kessai
from tests.deploy.small import on_free_ports
from tests.loadtest.drills import lossy_node


@pytest.mark.soak
@pytest.mark.parametrize("lost", [0, 1])
def test_cutover_rehearsal_with_an_e_money_replay_fails_only_if_a_payment_is_lost(
    lost, tmp_path, monkeypatch
):
    """A migration rehearsal with recorded e-money traffic fails exactly if a payment is lost."""

    def node_command(settings):
        return [sys.executable, lossy_node.__file__, str(settings)]

    run_drill = partial(execution.run_drill, command=node_command)
    monkeypatch.setattr(execution, "run_drill", run_drill)
    monkeypatch.setattr(execution, "STATE", tmp_path)
    monkeypatch.setattr(
        cutover, "run_and_print", partial(execution.run_and_print, root=tmp_path / "run")
    )
    monkeypatch.setattr(cutover, "REHEARSED", tmp_path / "rehearsed.json")
    monkeypatch.chdir(tmp_path)
    Path("new.toml").write_text(on_free_ports(DEFAULT))
    rows = [f"{n / 4},{'CREDIT' if n % 3 else 'E_MONEY'},500" for n in range(400)]
    rows += [f"60,CREDIT,{lossy_node.LOST_YEN}"] * lost
    Path("day.csv").write_text("\n".join(["time,service,amount", *rows]))

    options = "--to new.toml --replay day.csv --fault-at 3s --junit gate.xml"
    for speed in ("1", "0.5", "0.2"):  # on a busy machine, do what the message advises
        result = kessai("cutover", "rehearse", *options.split(), "--speed", speed)
        if "lower --speed or --fault-at" not in result.output:
            break

    assert result.exit_code == lost, result.output
    failures = [each.text for each in ElementTree.parse("gate.xml").iter("failure")]
    assert len(failures) == lost
    assert all("lost payments (RPO): 1 " in each for each in failures)
