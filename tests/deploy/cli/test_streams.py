"""Neither the encoding of the output nor a failure to write it changes an exit status."""

import os
import subprocess
import sys

import pytest
from click.testing import CliRunner

from deploy.state import PROJECT
from kessai import main
from tests.waiting import LIMIT_S

PRINT_AND_EXIT_WITH_3 = """
import sys, click
from deploy.cli.streams import survive_write_errors
survive_write_errors()
click.echo("text")
click.echo(b"bytes")
click.echo("note", err=True)
sys.exit(3)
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


@pytest.mark.parametrize("command", ["drill show demo", "drill list --json"])
def test_files_and_json_are_utf_8_in_any_encoding(command):
    expected = run_in("utf-8", *command.split()).stdout_bytes
    assert not expected.isascii()
    assert run_in("latin-1", *command.split()).stdout_bytes == expected


def print_to(stdout, stderr=subprocess.PIPE):
    command = [sys.executable, "-c", PRINT_AND_EXIT_WITH_3]
    return subprocess.run(command, cwd=PROJECT, stdout=stdout, stderr=stderr, timeout=LIMIT_S)


def test_working_output_is_unchanged():
    done = print_to(subprocess.PIPE)
    assert (done.returncode, done.stdout, done.stderr) == (3, b"text\nbytes\n", b"note\n")


def test_full_disk_keeps_the_exit_status_and_warns_once():
    with open("/dev/full", "wb") as full:
        done = print_to(full)
    assert (done.returncode, done.stderr.count(b"Warning")) == (3, 1)


def test_closed_pipe_keeps_the_exit_status():
    reader, writer = os.pipe()
    os.close(reader)
    with os.fdopen(writer, "wb") as pipe:
        assert print_to(pipe, pipe).returncode == 3
