"""`kessai drill new`, for an example and for a system file."""

import runpy
import shlex
import subprocess
import sys

import pytest

from kessai import Outcome, Payment
from loadtest.cli.examples import EXAMPLES
from tests.compatibility.command_line import kessai
from tests.loadtest.examples.copies import Copy


@pytest.mark.soak
@pytest.mark.parametrize("example", EXAMPLES)
def test_copy_runs_from_any_directory_and_imports_its_own_files(example, tmp_path):
    folder = tmp_path / "with a space" / example
    output = kessai("drill", "new", folder, "--example", example).output
    ctl, command = shlex.split(output.splitlines()[-1])
    assert command in subprocess.check_output([ctl, "--help"], text=True)

    bad, good = ("hasty", "careful") if example == "cutover" else ("old", "new")
    script = f"import ctl, {bad}, sys; print({bad}.{bad.title()}.__base__.__module__, *sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", script], cwd=folder, text=True).split()
    assert modules[0] == good
    assert f"loadtest.examples.{example}" not in modules
    for name in (f"{bad}.py", f"{good}.py"):
        assert len((folder / name).read_text().splitlines()) < 50
    script = f"import {bad}, sys; print('loadtest' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", script], cwd=folder) == b"False\n"


def test_example_is_copied_to_an_empty_folder_but_overwrites_nothing(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert kessai("drill", "new", ".", "--example", "http").output.endswith(" ./ctl demo\n")
    (tmp_path / "new.py").write_text("edited")
    before = set(tmp_path.iterdir())
    for target in (".", "new.py"):
        assert kessai("drill", "new", target, "--example", "postgres").exit_code == 1
    assert set(tmp_path.iterdir()) == before
    assert (tmp_path / "new.py").read_text() == "edited"


def test_example_needs_a_folder_and_a_folder_needs_an_example(tmp_path):
    assert kessai("drill", "new", "--example", "http").exit_code == 2
    assert kessai("drill", "new", tmp_path).exit_code == 2
    assert "--example" in kessai("drill", "new", tmp_path / "shop").output
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("example", "module"), [("iso8583", "iso8583"), ("postgres", "psycopg")])
def test_missing_library_is_named_before_anything_is_copied(example, module, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, module, None)
    result = kessai("drill", "new", tmp_path / "copy", "--example", example)
    assert result.exit_code == 2
    assert module in result.output.partition("pip install")[2]
    assert list(tmp_path.iterdir()) == []


def test_system_template_comes_with_a_drill_and_the_next_commands(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    output = kessai("drill", "new", "shop.py").output
    assert "kessai validate shop.py" in output
    assert "kessai load --system shop.py --verify" in output
    assert {path.name for path in tmp_path.iterdir()} == {"shop.py", "shop.toml"}
    assert runpy.run_path("shop.py")["HOST"] == "127.0.0.1"


def test_system_template_overwrites_neither_of_its_files(tmp_path):
    system = tmp_path / "shop.py"
    drill = tmp_path / "shop.toml"
    drill.write_text("edited")
    assert kessai("drill", "new", system).exit_code == 0
    assert drill.read_text() == "edited"

    drill.unlink()
    system.write_text("edited")
    assert kessai("drill", "new", system).exit_code == 1
    assert system.read_text() == "edited"
    assert not drill.exists()


def test_system_template_names_a_missing_folder(tmp_path):
    result = kessai("drill", "new", tmp_path / "absent" / "shop.py")
    assert f"the folder {tmp_path / 'absent'} does not exist" in result.output


def test_system_template_refuses_a_name_that_would_hide_a_standard_module(tmp_path):
    assert kessai("drill", "new", tmp_path / "http.py").exit_code == 1
    assert list(tmp_path.iterdir()) == []


@pytest.mark.soak(ci=True)
def test_system_template_pays_and_lists_charges_once_it_has_a_port(tmp_path):
    copy = Copy("http", tmp_path / "http")
    file = tmp_path / "shop.py"
    kessai("drill", "new", file)
    with copy.up():
        port = (copy.folder / "state" / "new.port").read_text()
        file.write_text(file.read_text().replace("PORT = 8080", f"PORT = {port}"))
        template = runpy.run_path(str(file))
        assert template["PORT"] == int(port)
        api = template["PaymentApi"]()
        assert api.pay(Payment("AB0000000001", 120, terminal=0)) is Outcome.APPROVED
        for id_, outcome in ("AB0000000002", Outcome.APPROVED), ("AB0000000003", Outcome.DECLINED):
            assert api.refund(Payment(id_, 70, terminal=0, original_id="AB0000000001")) is outcome
        assert list(api.charges("AB")) == [("AB0000000001", 120), ("AB0000000002", -70)]
        api.close()
