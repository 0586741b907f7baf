"""What `kessai bundle` checks of a host's services: their commands and environment files."""

import json
import re
import shlex

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace
from pyrage.x25519 import Identity

from deploy import topology
from deploy.cli.service_commands import check_service_commands
from deploy.clusters import ClusterError
from deploy.hosts.environment_file import read_environment
from deploy.state import PROJECT
from deploy.topology import Host, HostService
from kessai import main
from tests.compatibility.command_line import kessai
from tests.deploy import small
from tests.deploy.hosts.lab import STAGING
from tests.deploy.hosts.test_bundle import SERVICE, files_of


def check(command, files=()):
    host = Host("h1", services=(HostService("extra", tuple(command), files=tuple(files)),))
    check_service_commands(main, replace(small.topology(), hosts=(host,)))


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("exportr", "exportr"),
        ("kessai exporter", "arguments after `kessai`"),
        ("'exporter -t topology.toml'", "its own list item"),
        ("notices", "needs one of .*serve"),
        ("notices serve", "FILE"),
        ("notices serve notices.toml", "notices.toml is not in its working directory"),
        ("exporter -t staging.toml", "staging.toml is not in its working directory"),
        ("exporter --lisen 127.0.0.1:7300", "--lisen"),
        ("exporter --listen", "--listen"),
        ("exporter --listen 7300", "--listen"),
        ("exporter now", "now"),
        ("backup run --to /backups --interval soon", "--interval"),
    ],
)
def test_service_command_that_cannot_start_is_refused_with_the_cause(command, expected):
    with pytest.raises(ClusterError, match=f"service extra on h1: .*{expected}"):
        check(shlex.split(command))


def test_documented_service_commands_are_accepted():
    text = "".join(each.read_text() for each in (PROJECT / "docs").rglob("*.md"))
    commands = re.findall(r"^\[\[hosts.services]]\n.*\ncommand = (\[.*])$", text, re.M)
    assert len(commands) >= 5
    recipient = str(Identity.generate().to_public())
    for command in commands:
        check(json.loads(command.replace("age1...", recipient)), ["/x/notices.toml", "site.pem"])


def test_bundle_writes_nothing_for_an_invalid_service_command(tmp_path):
    (file := tmp_path / "t.toml").write_text(STAGING.read_text() + SERVICE)
    result = kessai("bundle", "-t", file, "--out", tmp_path / "out")
    assert (result.exit_code, "service extra on nagoya-1" in result.output) == (1, True)
    assert not (tmp_path / "out").exists()


def test_service_environment_has_the_assignments_of_its_files_without_export(tmp_path):
    (tmp_path / "a.env").write_bytes(
        b"\xef\xbb\xbf# it's a key\r\nexport KEY='a b'\r\n\r\nexport=1"
    )
    (tmp_path / "b.env").write_text('  PEM="one\nexport two=\\""\nWORD=it\'s\\\nlong\n')
    more = SERVICE + 'files = ["a.env", "b.env"]'
    (tmp_path / "t.toml").write_text(STAGING.read_text() + more)
    assert files_of(topology.load(tmp_path / "t.toml"), "nagoya-1")["extra/.environment"] == (
        b"KEY='a b'\nexport=1\nPEM=\"one\nexport two=\\\"\"\nWORD=it's\\\nlong\n"
    )


@pytest.mark.parametrize(
    "line",
    [
        "s3cret",
        "MY-KEY=s3cret",
        "set KEY=s3cret",
        "KEY: s3cret",
        "KEY=s3cret # old",
        "KEY='s3cret'  # old",
        'KEY="s3cret',
        "A=s3cret\\",
        "export A=s3cret  B=2",
        "A='s3cret' B='2'",
        "A= B=s3cret",
        "A=$(cat s3cret)",
        'A="x$(cat s3cret)"',
        "A=`cat s3cret`",
        "A=x'$(s3cret)'",
    ],
)
def test_invalid_environment_line_is_named_but_not_quoted(tmp_path, line):
    (file := tmp_path / "a.env").write_text(f"A=1\n{line}\n")
    with pytest.raises(ClusterError, match=r"a\.env, line 2") as raised:
        read_environment(file)
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(
    "line", ["A='$(x) `y` B=2'", 'A="x B=2"', 'A="\\$(x)"', "A=x\\ B=2", "A=a`b$c", "A=YQ=="]
)
def test_quoted_or_escaped_shell_syntax_is_kept(tmp_path, line):
    (file := tmp_path / "a.env").write_text(line)
    assert read_environment(file) == f"{line}\n".encode()


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "cp932"])
def test_environment_file_in_another_encoding_is_refused(tmp_path, encoding):
    (file := tmp_path / "a.env").write_text("A=更改", encoding=encoding)
    with pytest.raises(ClusterError, match="UTF-8"):
        read_environment(file)


@pytest.mark.soak(ci=True)
@settings(max_examples=200, derandomize=True, deadline=None, database=None)
@given(st.lists(st.sampled_from(["A=", "export ", "x", *" \n'\"\\#="]), max_size=10).map("".join))
def test_environment_file_is_refused_or_converted_idempotently(tmp_path_factory, text):
    """Any env file is rejected, or converted to a form that converting again leaves unchanged."""
    (file := tmp_path_factory.getbasetemp() / "random.env").write_text(text)
    try:
        converted = read_environment(file)
    except ClusterError:
        return
    file.write_bytes(converted + b"export LAST=1")
    assert read_environment(file) == converted + b"LAST=1\n"
