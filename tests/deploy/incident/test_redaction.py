"""Secrets are removed from text, and the scan finds those that are left."""

import base64
import io
import json
import random
import tarfile
from urllib.parse import quote

import pytest

from coordinator.tls.names import Role
from deploy.hosts.environment_file import read_environment
from deploy.incident.known_secrets import secrets_in_file
from deploy.incident.log_buffer import Line, LogBuffer
from deploy.incident.redaction import Redactor
from deploy.incident.scan import scan_archive
from deploy.inputs.values import InputError
from deploy.tls import authority
from kessai_wire.values import Service
from node.ledger.tables import account_key

SECRET = "s3cr3t-Value"
KNOWN = 'p@ss "wörd"/42'
LEAKS = [
    f"postgresql://kessai:{SECRET}@localhost/kessai",
    f"https://user:a@b/{SECRET}@localhost/hook",
    f"host=localhost password={SECRET} dbname=kessai",
    f"password = 'two words {SECRET}'",
    f'{{"card_token": "{SECRET}"}}',
    json.dumps({"detail": json.dumps({"cardToken": SECRET})}),
    f"KESSAI_WEBHOOK_KEY={SECRET}",
    f"AWS_SECRET_ACCESS_KEY={SECRET}",
    f"Authorization: Bearer {SECRET}",
    f"ALTER ROLE kessai PASSWORD '{SECRET}'",
    f"kessai pay --card {SECRET}",
    f"kessai pay --card={SECRET}",
    f"declined tok-{SECRET}",
    json.dumps(f"declined\ntok-{SECRET}"),
    json.dumps(f"カードtok-{SECRET}"),
    f"\x1b[1mtok-{SECRET}",
    quote(f"/pay?card=tok-{SECRET}"),
    quote(f"/login?password={SECRET}"),
    quote(f"postgresql://kessai:{SECRET}@localhost", safe=""),
    f"postgresql:\\/\\/kessai:{SECRET}@localhost",
    f"authorization: bearer {SECRET}",
    f"Authorization: Token {SECRET}",
    f"password=b'two words {SECRET}'",
    f"password => '{SECRET}'",
    repr([("card_token", SECRET)]),
    f"the audit failed: balance {account_key(Service.COUPON, SECRET)}: has records, but no row",
    f"ledger balance: the checksum of row {account_key(Service.COUPON, SECRET)!r} does not match",
    f"DETAIL:  Key (tab, key)=(2, {account_key(Service.COUPON, SECRET)}) already exists.",
    "whsec_s3cr3tValue=",
    "AGE-SECRET-KEY-1s3cr3t",
    f"-----BEGIN EC PRIVATE KEY-----\\n{SECRET}\\n-----END EC PRIVATE KEY-----",
]


@pytest.mark.parametrize("text", LEAKS)
def test_secret_is_found_by_its_form_and_removed(text):
    redactor = Redactor()
    assert redactor.find(text)
    assert "s3cr3t" not in redactor.redact(text)
    assert redactor.find(redactor.redact(text)) == []


@pytest.mark.parametrize("number", ["4111111111111111", "4111 1111 1111 1111", "3782-822463-10005"])
def test_card_number_is_removed(number):
    assert Redactor().redact(f"card {number}.") == "card [redacted]."


@pytest.mark.parametrize("escape", ["\\n", "\\u3000", "%3D", "%20", "%22", "%"])
def test_card_number_after_an_escape_sequence_is_removed(escape):
    assert Redactor().redact(f"pan{escape}4111111111111111") == f"pan{escape}[redacted]"


@pytest.mark.parametrize(
    "text",
    [
        "the leader key: expired at 1798275600007, passfile=/etc/kessai/a1/postgres/passfile",
        "password authentication failed for user kessai",
        "open 9:00-17:00 on 127.0.0.1:7101 and [::1]:7101, missing token, retrying",
        'kessai_wait_seconds_sum{stage="queue"} 0.4111111111111111',
        f"disk {'4f' * 32}, https://localhost:7401, admin@tokyo-1, 4111111111111112",
    ],
)
def test_ordinary_log_text_is_kept(text):
    assert Redactor(["kessai", "7401"]).redact(text) == text


@pytest.mark.parametrize(
    "form", [KNOWN, json.dumps(KNOWN), quote(KNOWN), base64.b64encode(KNOWN.encode()).decode()]
)
def test_known_secret_is_removed_in_each_encoding(form):
    assert Redactor([KNOWN]).redact(form).strip('"=') == "[redacted]"


def test_private_key_on_separate_log_lines_is_removed_completely():
    pair = authority.sign(authority.generate_ca("c"), "c", Role.NODE, "a1", hosts=[], days=1)
    lines, log = pair.key_pem.decode().splitlines(), LogBuffer(2**20, ())
    for text in (*lines, "next"):
        log.add(Line(0, 0, "process", text))
    kept = [Redactor().redact(line.text) for line in log.lines()]
    assert set(kept[:-2]) == {"[redacted]"}
    assert kept[-1] == "next"


def test_secrets_are_read_from_environment_and_password_files(tmp_path):
    (tmp_path / "a.env").write_text("# x\nAWS_REGION=north\nexport A='b c'\nX_URL=s://u:pw@h\n")
    (tmp_path / "passfile").write_text("h:5432:*:kessai:a\\:b\n")
    assert secrets_in_file(tmp_path / "a.env") == ["b c", "pw"]
    assert "a:b" in secrets_in_file(tmp_path / "passfile")


@pytest.mark.parametrize(
    ("written", "loaded"),
    [
        (r'"s3cr3t\$\"x\y"', r's3cr3t$"x\y'),
        (r"s3cr3t\ value", "s3cr3t value"),
        ("s3cr3t\\\nvalue", "s3cr3tvalue"),
        ("'s3cr3t' \"value\"", "s3cr3tvalue"),
        ("'first line\ns3cr3t line'", "s3cr3t line"),
        ("https://user:s3cr3t%21x@localhost", "s3cr3t!x"),
    ],
)
def test_environment_secret_is_removed_in_the_form_that_systemd_loads(tmp_path, written, loaded):
    (file := tmp_path / "a.env").write_text(f"# it's\nA={written}\nB=another-s3cr3t\n")
    assert read_environment(file)  # `bundle` accepts it
    redactor = Redactor(secrets_in_file(file))
    assert redactor.redact(f"{loaded} another-s3cr3t") == "[redacted] [redacted]"


def test_field_named_like_a_secret_loses_its_value():
    document = {"etcd": {"password": SECRET, "password_file": "/etc/p"}, "tokens": 3}
    assert Redactor().redact_document(document) == {
        "etcd": {"password": "[redacted]", "password_file": "/etc/p"},
        "tokens": 3,
    }


def test_secret_option_of_a_service_command_loses_its_value():
    command = ["pay", "--card", SECRET, "--json"]
    assert Redactor().redact_document(command) == ["pay", "--card", "[redacted]", "--json"]
    assert list(Redactor().find_in_document(command)) == ["labelled secret"]


def test_host_name_that_looks_like_a_card_token_is_kept():
    redactor = Redactor(["tok-db-1"], names=["admin@tok-db-1"])
    assert redactor.redact("tok-db-1:7101 got tok-db-2") == "tok-db-1:7101 got [redacted]"


def test_redacted_random_text_passes_the_scan():
    rng, redactor = random.Random(1), Redactor([KNOWN])
    pieces = [*LEAKS, KNOWN, *" \"'\\=:@/[]", "password", "token", "Bearer ", "://", "[redacted]"]
    for _ in range(700):
        text = "".join(rng.choices(pieces, [1] * 17 + [4] * (len(pieces) - 17), k=6))
        redacted = redactor.redact(text)
        assert redactor.find(redacted) == [], text
        assert KNOWN not in redacted


def archive_of(path, files):
    with tarfile.open(path, "w:gz") as tar:
        for name, text in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(text.encode())
            tar.addfile(member, io.BytesIO(text.encode()))
    return path


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.log", f"fine\n{KNOWN}\n"),
        ("a.json", json.dumps({"password": SECRET}, indent=2)),
        ("a.json", f"{{torn tok-{SECRET}"),
        ("a.ndjson", '{}\n{"message": "\\u0074ok-1234"}\n'),
        ("a.html", "<p>&#116;ok-1234</p>"),
        ("a.html", '<p title="tok-1234"></p>'),
        ("a.gz", "\x1f\0\0"),
    ],
)
def test_scan_reports_a_secret_in_each_file_format(tmp_path, name, text):
    archive = archive_of(tmp_path / "a.tar.gz", {"clean.log": "fine\n", name: text})
    files, findings = scan_archive(archive, Redactor([KNOWN]))
    assert (files, {each.file for each in findings}) == (2, {name})


def test_scan_refuses_an_empty_truncated_or_missing_archive(tmp_path):
    whole = archive_of(tmp_path / "whole", {"a.log": random.Random(1).randbytes(9000).hex()})
    (tmp_path / "cut").write_bytes(whole.read_bytes()[:5000])
    for path in (archive_of(tmp_path / "empty", {"a": ""}), tmp_path / "cut", tmp_path / "none"):
        with pytest.raises(InputError, match=path.name):
            scan_archive(path, Redactor())
