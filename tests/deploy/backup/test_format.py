"""A backup in format 1 stays readable, and damage to any of its objects is named.

The fixture has a snapshot with one sale, three log segments with one each, and one revocation.
"""

import json
import shutil
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from deploy.backup import BackupError, keys, layout
from deploy.backup.repository import decode_entries
from deploy.backup.target import open_target
from deploy.cli.backup import parse_retention
from deploy.inputs.values import InputError
from tests.compatibility.command_line import kessai

FIXTURES = Path(__file__).with_name("fixtures")
FIXTURE, KEY = FIXTURES / "format-1", FIXTURES / "test-key.txt"
OBJECTS = sorted(str(each.relative_to(FIXTURE)) for each in FIXTURE.rglob("*") if each.is_file())
SEGMENTS = [name for name in OBJECTS if "/log/" in name]


@pytest.fixture
def backup(tmp_path):
    return shutil.copytree(FIXTURE, tmp_path / "backup")


def verify(backup, *arguments, key=KEY):
    return kessai("backup", "verify", backup, "-i", key, "--scratch", backup.parent, *arguments)


def restore(backup, *arguments, key=KEY):
    where = ("-t", "one-site-3node", "--out", backup.parent / "out", "--scratch", backup.parent)
    return kessai("backup", "restore", backup, "-i", key, *where, *arguments)


def test_backup_in_format_1_is_listed_verified_and_restored(backup):
    assert (FIXTURES / f"format-{layout.FORMAT}").is_dir()
    (timeline,) = json.loads(kessai("backup", "list", backup, "--json").stdout)["timelines"]
    assert (len(timeline["snapshots"]), timeline["segments"]) == (1, 3)
    assert "OK: restores 4 records" in verify(backup).output
    result = json.loads(restore(backup, "--json").stdout)
    assert (result["records"], result["revocations"]) == (4, 1)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("damage", ["missing", "flipped", "truncated"])
@pytest.mark.parametrize("name", OBJECTS, ids=lambda name: name.rpartition("/")[2])
def test_verify_and_restore_fail_naming_the_damaged_backup_object(backup, name, damage):
    content = bytearray((backup / name).read_bytes())
    (backup / name).unlink()
    if damage == "flipped":
        content[-2] ^= 1
    if damage != "missing":
        (backup / name).write_bytes(content[:-1] if damage == "truncated" else content)
    for result in (verify(backup), restore(backup)):
        assert result.exit_code == 1
        assert (
            f"{backup / name} is {'missing' if damage == 'missing' else 'corrupt'}" in result.output
        )
    assert list(backup.parent.iterdir()) == [backup]


@pytest.mark.parametrize("mode", ["--out=out", "--replace", "--revocations-only"])
def test_another_clusters_backup_is_not_restored_to_the_default_cluster(backup, monkeypatch, mode):
    """Restore fails if the backup belongs to a different cluster than the default target."""
    monkeypatch.chdir(backup.parent)
    for step in ("_destination", "_restore_revocations"):  # spares the checkout's own cluster
        monkeypatch.setattr(f"deploy.cli.backup_restore.{step}", None)
    result = kessai("backup", "restore", backup, "-i", KEY, "--scratch", backup.parent, mode)
    assert result.exit_code == 1
    assert "holds backups of test, but the default cluster is" in result.output


def test_renamed_backup_log_segment_is_detected_as_damage(backup):
    shutil.copy(backup / SEGMENTS[0], backup / SEGMENTS[1])
    assert f"{SEGMENTS[1]} is corrupt" in verify(backup).output


def test_restore_with_skip_damaged_stops_at_the_missing_log_segment(backup):
    (backup / SEGMENTS[1]).unlink()
    result = restore(backup, "--skip-damaged", "--json")
    assert json.loads(result.stdout)["records"] == 2
    assert SEGMENTS[1] in result.stderr


def test_verify_fails_on_a_stale_empty_or_newer_format_backup(backup, monkeypatch):
    monkeypatch.setattr("deploy.cli.backup.wall_ms", lambda: 2**43)
    results = {"more than 60 s ago": verify(backup, "--max-age", "1m")}
    shutil.rmtree(backup / "timelines")
    results["no complete snapshot"] = verify(backup)
    (backup / layout.LABEL).write_text('{"format": 2}')
    results["backup format 2"] = verify(backup)
    for message, result in results.items():
        assert (result.exit_code, message in result.output) == (1, True)


@pytest.mark.parametrize(("ahead_s", "exit_code"), [(-59, 0), (59, 0), (61, 1), (86_400, 1)])
def test_a_backup_dated_far_in_the_future_is_not_fresh(backup, monkeypatch, ahead_s, exit_code):
    until_ms = json.loads(verify(backup, "--json").stdout)["until_ms"]
    monkeypatch.setattr("deploy.cli.backup.wall_ms", lambda: until_ms - ahead_s * 1000)
    result = verify(backup, "--max-age", "1m")
    assert (result.exit_code, "in the future" in result.output) == (exit_code, bool(exit_code))


def test_wrong_backup_key_is_reported_and_keygen_never_overwrites_a_key_file(backup, tmp_path):
    key = tmp_path / "other.txt"
    recipient = kessai("backup", "keygen", key).stdout.strip()
    assert key.stat().st_mode & 0o077 == 0
    assert "File exists" in kessai("backup", "keygen", key).output
    for result in (verify(backup, key=key), restore(backup, "--skip-damaged", key=key)):
        assert (result.exit_code, "wrong key" in result.output) == (1, True)
        assert recipient in result.output


def test_backup_key_errors_never_print_the_private_key(backup, tmp_path):
    secret = KEY.read_text().split()[-1]
    (tmp_path / "cut.txt").write_text(secret[:-1])
    as_recipient = kessai("backup", "run", "-r", secret, "--to", backup)
    for result in (verify(backup, key=tmp_path / "cut.txt"), as_recipient):
        assert (result.exit_code, "private key" in result.output) == (2, True)
        assert secret[20:40] not in result.output


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_backup_key_file_saved_on_windows_is_accepted(encoding, tmp_path):
    (tmp_path / "key").write_text(KEY.read_text(), encoding, newline="\r\n")
    assert keys.Decryptor([tmp_path / "key"]).recipients == keys.Decryptor([KEY]).recipients


def test_restore_accepts_an_unencrypted_snapshot_file(backup, tmp_path):
    (part,) = backup.rglob("000000.gz.age")
    (tmp_path / "dump").write_bytes(keys.Decryptor([KEY]).decrypt(part.read_bytes()))
    assert "Restored 1 records" in restore(tmp_path / "dump").output
    assert f"{part}: page 1" in restore(part).output


@pytest.mark.parametrize("keys_set", [{}, {"AWS_ACCESS_KEY_ID": "a", "AWS_SECRET_ACCESS_KEY": ""}])
def test_s3_target_without_access_keys_needs_an_explicit_opt_in(keys_set, monkeypatch):
    created = []
    monkeypatch.setattr(
        "deploy.backup.s3.S3Store", lambda bucket, **options: created.append(bucket)
    )
    for name, value in keys_set.items():
        monkeypatch.setenv(name, value)
    assert "--instance-credentials" in kessai("backup", "list", "s3://bucket/prod").output
    assert created == []
    open_target("s3://bucket/prod", instance_credentials=True)
    assert set(created) == {"bucket"}


@pytest.mark.parametrize(
    "setting",
    ["AWS_ENDPOINT_URL=http://127.0.0.1:99999", "AWS_REGION=a b", "AWS_SESSION_TOKEN=a\r"],
)
def test_malformed_s3_environment_variable_is_rejected_by_name(setting, monkeypatch):
    monkeypatch.setattr("deploy.backup.s3.S3Store", None)
    for each in ("AWS_ACCESS_KEY_ID=a", "AWS_SECRET_ACCESS_KEY=b", setting):
        name, value = each.split("=")
        monkeypatch.setenv(name, value)
    with pytest.raises(BackupError, match=f"{name}: expected"):
        open_target("s3://bucket")


@pytest.mark.parametrize("url", ["", "s3://", "s3:/bucket", "gs://bucket", " s3://bucket"])
def test_mistyped_backup_target_url_is_refused_instead_of_used_as_a_directory(url):
    with pytest.raises(BackupError, match="expected a directory or s3://"):
        open_target(url)


@pytest.mark.parametrize("text", ["30", "0d", "-1d", "soon"])
def test_backup_retention_needs_a_positive_duration_with_a_unit(text):
    with pytest.raises(InputError):
        parse_retention(text)


INDEX = st.integers(0, 16**9)


@pytest.mark.soak(ci=True)
@settings(derandomize=True, max_examples=50)
@given(INDEX, INDEX, st.text(), st.binary())
def test_backup_object_names_and_metadata_round_trip_and_garbage_is_refused(
    first, last, text, content
):
    timeline = layout.Timeline(1, first, "c-1", 3, "0123abcd")
    assert layout.Timeline.parse(Path(timeline.path).name) == timeline
    for each in (
        layout.Segment(timeline, first, last),
        layout.Snapshot(timeline, first, last, "0" * 8),
    ):
        assert each.parse(timeline, Path(each.path).name) == each
        assert each.parse(timeline, text + "~") is None
    head = layout.Head(first, content, last, (text,), text)
    assert layout.decode_record(layout.encode_record(head), layout.Head) == head
    with suppress(ValueError):
        assert decode_entries(content)
    with suppress(InputError):
        assert keys.parse_recipient(text).startswith("age1")
    with suppress(InputError):
        assert parse_retention(text) > 0
