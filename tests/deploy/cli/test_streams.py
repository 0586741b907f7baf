"""Neither the encoding of the output nor a failure to write it changes an exit status."""

import os
import subprocess
import sys

import click
import pytest
from click.testing import CliRunner

from deploy.state import PROJECT
from kessai import main
from loadtest.cli.printers import PRINTERS
from tests.waiting import LIMIT_S

PRINT_AND_EXIT_WITH_3 = """
import sys, click
from deploy.cli.streams import survive_write_errors
survive_write_errors()
click.echo("text" * int(sys.argv[1]))
click.echo(b"bytes")
click.echo("note", err=True)
sys.exit(3 + sys.stdout.isatty())
"""
PRINT_WITHOUT_FLUSH = """
import sys, click
from deploy.cli.streams import requiring_output, survive_write_errors
survive_write_errors()
try:
    with requiring_output():
        sys.stdout.buffer.write(b"row")
except click.ClickException:
    sys.exit(7)
"""
INTERRUPT_A_WRITE = """
import os
from deploy.cli.streams import survive_write_errors
survive_write_errors()
def write_and_interrupt(*arguments, write=os.write):
    os.write = write
    write(*arguments)
    raise KeyboardInterrupt
os.write = write_and_interrupt
try:
    print("APPROVED")
except KeyboardInterrupt:
    print("interrupted")
"""


def run_in(encoding, *arguments):
    return CliRunner(charset=encoding).invoke(main, arguments, catch_exceptions=False)


@pytest.mark.parametrize(("encoding", "amount"), [("cp932", "JPY 4,980"), ("utf-8", "¥4,980")])
def test_approved_payment_exits_with_0_in_any_encoding(cli_harness, monkeypatch, encoding, amount):
    monkeypatch.setattr("tests.loadtest.fake_api.CliRunner", lambda: CliRunner(charset=encoding))
    done = cli_harness.run("pay", "--amount", "4980")
    assert (done.exit_code, len(cli_harness.api.ledger)) == (0, 1)
    assert amount in done.stdout


@pytest.mark.parametrize("command", ["--lang ja --help", "drill list --lang ja"])
def test_text_that_the_encoding_lacks_is_substituted(command):
    done = run_in("latin-1", *command.split())
    assert done.exit_code == 0
    assert "???" in done.stdout


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("command", ["drill show demo", "drill list --json"])
def test_files_and_json_are_utf_8_in_any_encoding(command):
    expected = run_in("utf-8", *command.split()).stdout_bytes
    assert not expected.isascii()
    assert run_in("latin-1", *command.split()).stdout_bytes == expected


def run_python(*arguments, stdout, stderr=subprocess.PIPE):
    command = [sys.executable, *arguments]
    return subprocess.run(command, cwd=PROJECT, stdout=stdout, stderr=stderr, timeout=LIMIT_S)


def print_to(stdout, stderr=subprocess.PIPE):
    return run_python("-c", PRINT_AND_EXIT_WITH_3, "1", stdout=stdout, stderr=stderr)


@pytest.fixture
def full_disk():
    with open("/dev/full", "wb") as file:
        yield file


@pytest.fixture
def closed_pipe():
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as pipe:
        yield pipe


def test_working_output_is_unchanged():
    done = print_to(subprocess.PIPE)
    assert (done.returncode, done.stdout, done.stderr) == (3, b"text\nbytes\n", b"note\n")


def test_full_disk_keeps_the_exit_status_and_warns_once(full_disk):
    done = print_to(full_disk)
    assert (done.returncode, done.stderr.count(b"Warning")) == (3, 1)


def test_closed_pipe_keeps_the_exit_status(closed_pipe):
    assert print_to(closed_pipe, closed_pipe).returncode == 3


def test_closed_descriptor_keeps_the_exit_status():
    command = ["sh", "-c", '"$@" >&- 2>&-', "sh", sys.executable, "-c", PRINT_AND_EXIT_WITH_3, "1"]
    assert subprocess.call(command, cwd=PROJECT, timeout=LIMIT_S) == 3


def test_non_blocking_pipe_gets_all_output():
    reader, writer = os.pipe2(0)
    os.set_blocking(writer, False)
    command = [sys.executable, "-c", PRINT_AND_EXIT_WITH_3, "1000000"]
    with subprocess.Popen(command, cwd=PROJECT, stdout=writer), open(reader, "rb", 0) as pipe:
        os.close(writer)
        received = sum(map(len, iter(lambda: pipe.read(64), b"")))
    assert received == 4_000_000 + len("\nbytes\n")


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("command", "status"),
    [("validate renewed-3node", 0), ("drill run --no-such-option --json", 3)],
)
def test_any_command_keeps_its_exit_status(command, status, full_disk, closed_pipe):
    done = run_python("kessai.py", *command.split(), stdout=full_disk, stderr=closed_pipe)
    assert done.returncode == status


@pytest.mark.soak(ci=True)
def test_command_whose_product_is_its_output_fails_without_it(full_disk, closed_pipe):
    done = run_python("kessai.py", "drill", "show", "demo", stdout=full_disk)
    assert done.returncode == 1
    assert done.stderr == b"Error: cannot print: No space left on device\n"
    done = run_python("kessai.py", "drill", "show", "demo", stdout=closed_pipe)
    assert (done.returncode, done.stderr) == (1, b"")


def test_loss_of_buffered_output_is_noticed(full_disk):
    assert run_python("-c", PRINT_WITHOUT_FLUSH, stdout=full_disk).returncode == 7


def subcommands(group, prefix=""):
    for name in list(group.commands):
        command = group.commands[name]
        if isinstance(command, click.Group):
            yield from subcommands(command, f"{prefix}{name} ")
        else:
            yield prefix + name, command


def test_every_command_that_prints_or_lists_is_a_printer():
    commands = dict(subcommands(main))
    verbs = ("Print", "List", "Show")
    printing = {name for name, command in commands.items() if command.help.startswith(verbs)}
    assert printing - set(PRINTERS) == {"backup archive find", "acquirer simulate"}
    for name, is_product in PRINTERS.items():
        assert is_product({param.name: None for param in commands[name].params}) in (True, False)


def test_interrupt_just_after_a_write_does_not_repeat_its_text():
    command = [sys.executable, "-c", INTERRUPT_A_WRITE]
    assert subprocess.check_output(command, cwd=PROJECT, text=True) == "APPROVED\ninterrupted\n"
