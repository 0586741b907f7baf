"""Finding etcd and libfaketime, and downloading them when they are not installed."""

import os
import threading
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from deploy.local.etcd import check, find, update, version
from deploy.local.tools import apt, faketime
from deploy.local.tools.tool import ToolMissing
from loadtest.verification.model import spin

PATH = os.environ["PATH"]


def fake_etcd(folder: Path, words: str) -> Path:
    """A program named etcd that answers `--version` with `words`."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / "etcd"
    path.write_text(f"#!/bin/sh\necho '{words}'\n")
    path.chmod(0o755)
    return path


@pytest.fixture(autouse=True)
def no_installed_etcd(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Hide every installed etcd."""
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.delenv("KESSAI_ETCD", raising=False)


class FakeApt:
    """An apt whose `suites` offer these versions of etcd. It records lookups and downloads."""

    def __init__(self) -> None:
        self.suites = {"trixie": "3.5.16-4", "forky": "3.5.30-2", "sid": "3.6.14-1"}
        self.unrunnable: set[str] = set()
        self.lookups = 0
        self.fetched: list[str] = []

    def offers(self, package, work, report, too_old, timeout_s):
        assert (package, "bookworm" in too_old) == ("etcd-server", True)
        self.lookups += 1
        if not self.suites:
            raise apt.AptFailed("trixie: no route to the mirror")
        for suite, each in self.suites.items():
            yield apt.Offer(suite, each, SimpleNamespace(unpack=partial(self.unpack, each)))

    def unpack(self, version, packages, root):
        self.fetched.append(version)
        number = version.rpartition(":")[2]
        words = "no such libc" if version in self.unrunnable else f"etcd Version: {number}"
        fake_etcd(root / "usr" / "bin", words)


@pytest.fixture
def mirror(monkeypatch: pytest.MonkeyPatch) -> FakeApt:
    """Replace apt's offers of etcd."""
    fake = FakeApt()
    monkeypatch.setattr(apt, "offers", fake.offers)
    return fake


def test_outdated_or_invalid_etcd_binary_is_refused(tmp_path: Path) -> None:
    check(fake_etcd(tmp_path, "etcd Version: 3.5.16"))
    for old in ("3.4.23", "3.5.15", "2.3.8"):
        path = fake_etcd(tmp_path, f"etcd Version: {old}")
        words = f"{path} is etcd {old}, .* needs 3.5.16 or later"
        with pytest.raises(ToolMissing, match=words):
            check(path)
    with pytest.raises(ToolMissing, match="does not report an etcd version"):
        check(fake_etcd(tmp_path, "hello"))
    with pytest.raises(ToolMissing, match="cannot be run"):
        check(tmp_path / "nothing")


def test_installed_etcd_is_used_unless_it_is_too_old(tmp_path: Path, mirror: FakeApt) -> None:
    tools, system = tmp_path / "tools", tmp_path / "system"
    good = fake_etcd(system / "usr" / "bin", "etcd Version: 3.5.30")
    fake_etcd(tmp_path / "bin", "etcd Version: 3.4.23")
    said: list[str] = []
    assert find(tools, said.append, system) == good
    assert "is etcd 3.4.23, which is too old" in said[0]
    fake_etcd(tmp_path / "bin", "etcd Version: 3.5.30")
    assert find(tools, system=system) == tmp_path / "bin" / "etcd"
    assert mirror.lookups == 0


@pytest.mark.parametrize("older", ["bin", "tools/etcd-server/usr/bin"])
def test_only_an_update_fetches_the_newest_3_5_beside_an_older_copy(tmp_path, mirror, older):
    old = fake_etcd(tmp_path / older, "etcd Version: 3.5.16")
    assert find(tmp_path / "tools", system=tmp_path) == old  # a run never waits for a search
    assert version(update(tmp_path / "tools", system=tmp_path)) == "3.5.30"
    assert version(find(tmp_path / "tools", system=tmp_path)) == "3.5.30"
    assert (mirror.lookups, mirror.fetched) == (1, ["3.5.30-2"])
    assert version(old) == "3.5.16"  # a cluster may be running it


def test_failed_update_keeps_the_etcd_and_says_why(tmp_path, mirror):
    old, tools = fake_etcd(tmp_path / "bin", "etcd Version: 3.5.16"), tmp_path / "tools"
    mirror.suites = {}
    said: list[str] = []
    assert update(tools, said.append, tmp_path) == old
    assert "no route to the mirror" in said[-1]
    mirror.suites = {"sid": "1:3.5.33-1"}
    assert version(update(tools, system=tmp_path)) == "3.5.33"


@pytest.mark.parametrize(("installed", "expected"), [("3.5.33", "3.5.37"), ("3.5.40", "3.5.40")])
def test_update_takes_any_later_patch_release(tmp_path, mirror, installed, expected):
    fake_etcd(tmp_path / "bin", f"etcd Version: {installed}")
    mirror.suites = {"sid": "3.5.37-1"}
    assert version(update(tmp_path / "tools", system=tmp_path)) == expected


@pytest.mark.parametrize("search", [find, update])
def test_offline_setting_refuses_a_missing_etcd_and_accepts_an_old_one(
    tmp_path, mirror, monkeypatch, search
):
    monkeypatch.setenv("KESSAI_OFFLINE", "1")
    with pytest.raises(ToolMissing, match="KESSAI_OFFLINE"):
        search(tmp_path / "tools", system=tmp_path)
    old = fake_etcd(tmp_path / "bin", "etcd Version: 3.5.16")
    assert search(tmp_path / "tools", system=tmp_path) == old
    assert mirror.lookups == 0


def test_installed_etcd_is_used_if_the_tools_directory_cannot_be_written(tmp_path, mirror):
    old = fake_etcd(tmp_path / "bin", "etcd Version: 3.5.16")
    assert update(old / "tools", system=tmp_path) == old
    assert mirror.lookups == 0


def test_download_that_cannot_run_gives_way_to_the_next_newest(tmp_path, mirror):
    mirror.unrunnable = {"3.5.30-2"}
    assert version(find(tmp_path / "tools", system=tmp_path)) == "3.5.16"


def test_search_never_leaves_the_series_of_the_first_copy(tmp_path, mirror):
    tools = tmp_path / "tools"
    downloaded = fake_etcd(tools / "etcd-server/usr/bin", "etcd Version: 3.5.33")
    on_path = fake_etcd(tmp_path / "bin", "etcd Version: 3.6.5")
    assert find(tools, system=tmp_path) == on_path
    former = fake_etcd(tmp_path / "former", "etcd Version: 3.5.17")
    assert find(tools, system=tmp_path, former=former) == downloaded
    assert mirror.lookups == 0


def test_etcd_is_downloaded_once_by_concurrent_callers(tmp_path: Path, mirror: FakeApt) -> None:
    tools, found = tmp_path / "tools", list[Path]()
    # What an interrupted installation left is not used.
    fake_etcd(tools / ".x" / "root" / "usr" / "bin", "etcd Version: 3.5.99")
    (tools / "etcd-3.5.30" / "usr" / "bin").mkdir(parents=True)
    threads = [
        threading.Thread(target=lambda: found.append(find(tools, system=tmp_path)))
        for _ in range(4)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert set(found) == {tools / "etcd-server" / "usr" / "bin" / "etcd"}
    assert mirror.fetched == ["3.5.30-2"]


def test_failed_etcd_download_reports_the_cause_and_the_remedy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fetch(*_: object, **__: object) -> None:
        raise apt.AptFailed("bookworm: only 3.4.23-4")

    monkeypatch.setattr(apt, "offers", fetch)
    with pytest.raises(
        ToolMissing, match=r"bookworm: only 3\.4\.23-4.*3.5.16 or later.*KESSAI_ETCD"
    ):
        find(tmp_path / "tools", system=tmp_path)
    assert list((tmp_path / "tools").iterdir()) == [tmp_path / "tools" / ".lock"]


def test_faketime_library_that_does_not_shift_the_clock_is_refused(tmp_path: Path) -> None:
    library = tmp_path / "libfaketimeMT.so.1"
    with pytest.raises(ToolMissing, match=r"cannot be used|does not move"):
        faketime.check(library)
    library.write_bytes(b"no library")
    with pytest.raises(ToolMissing, match="does not move"):
        faketime.check(library)


def test_environment_variable_overrides_the_etcd_search(tmp_path, monkeypatch):
    fake_etcd(tmp_path / "bin", "etcd Version: 3.5.17")
    chosen = fake_etcd(tmp_path / "mine", "etcd Version: 3.5.30")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KESSAI_ETCD", "mine/etcd")
    assert find(tmp_path / "tools") == chosen


@pytest.mark.parametrize(
    ("variable", "search"),
    [("KESSAI_ETCD", find), ("KESSAI_FAKETIME", faketime.find), ("KESSAI_SPIN", spin.find)],
)
def test_unusable_tool_path_in_the_environment_is_an_error(tmp_path, monkeypatch, variable, search):
    monkeypatch.setenv(variable, str(tmp_path / "missing"))
    with pytest.raises(ToolMissing, match=f"^{variable}: .*missing"):
        search(tmp_path / "tools")


# --- apt ------------------------------------------------------------------------------------------


@pytest.mark.soak(ci=True)
def test_apt_mirrors_are_read_from_the_system_configuration(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("PATH", PATH)
    found = apt.configured_sources(apt.release()[1])
    assert found
    assert all("://" in each.uri for each in found)


@pytest.mark.parametrize(
    ("said", "found"),
    [
        ({"ID": "debian", "VERSION_CODENAME": "bookworm"}, ("debian", "bookworm")),
        ({"ID": "debian"}, ("debian", "sid")),
        (
            {
                "ID": "linuxmint",
                "ID_LIKE": "ubuntu debian",
                "VERSION_CODENAME": "wilma",
                "UBUNTU_CODENAME": "noble",
            },
            ("ubuntu", "noble"),
        ),
    ],
)
def test_distribution_is_detected_from_os_release(
    monkeypatch: pytest.MonkeyPatch, said: dict[str, str], found: tuple[str, str]
) -> None:
    monkeypatch.setattr("platform.freedesktop_os_release", lambda: said)
    assert apt.release() == found
    alpine = {"ID": "alpine", "PRETTY_NAME": "Alpine Linux v3.22"}
    monkeypatch.setattr("platform.freedesktop_os_release", lambda: alpine)
    with pytest.raises(apt.AptFailed, match=r"this is Alpine Linux v3\.22, not Debian or Ubuntu"):
        apt.release()


@pytest.mark.parametrize("suite", ["bookworm", "stable"])
def test_apt_mirrors_are_found_before_the_first_apt_update(tmp_path, monkeypatch, suite):
    (tmp_path / "empty").mkdir()
    (tmp_path / "sources.list").write_text(f"deb file:{tmp_path}/mirror {suite} main\n")
    (tmp_path / "apt.conf").write_text(
        f'Dir::State::Lists "{tmp_path}/empty"; Dir::Cache "{tmp_path}/empty";\n'
        f'Dir::Etc::SourceList "{tmp_path}/sources.list";\n'
        f'Dir::Etc::SourceParts "{tmp_path}/empty";\n'
    )
    monkeypatch.setenv("PATH", PATH)
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))
    assert [each.uri for each in apt.configured_sources("bookworm")] == [f"file:{tmp_path}/mirror/"]
