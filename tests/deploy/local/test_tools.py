"""Which etcd or libfaketime is taken, and what is fetched where there is none."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Collection, Sequence
from pathlib import Path

import pytest

from deploy.local.etcd import check, find
from deploy.local.tools import apt, faketime
from deploy.local.tools.tool import ToolMissing
from loadtest.model import spin

PATH = os.environ["PATH"]


def fake(folder: Path, words: str) -> Path:
    """A program named etcd that answers `--version` with `words`."""
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / "etcd"
    path.write_text(f"#!/bin/sh\necho '{words}'\n")
    path.chmod(0o755)
    return path


@pytest.fixture(autouse=True)
def nothing_here(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """A machine without any."""
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))
    monkeypatch.delenv("KESSAI_ETCD", raising=False)


@pytest.fixture
def fetched(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """apt has an etcd 3.5.16 as often as it is asked; the list has one item each time."""
    asked: list[str] = []

    def fetch(
        packages: Sequence[str],
        root: Path,
        say: Callable[[str], None],
        too_old: Collection[str],
        dependencies: str,
    ) -> None:
        assert "bookworm" in too_old
        asked.extend(packages)
        fake(root / "usr" / "bin", "etcd Version: 3.5.16")

    monkeypatch.setattr(apt, "fetch", fetch)
    return asked


def test_an_older_one_and_what_is_no_etcd_are_refused(tmp_path: Path) -> None:
    check(fake(tmp_path, "etcd Version: 3.5.16"))
    for version in ("3.4.23", "3.5.15", "2.3.8"):
        path = fake(tmp_path, f"etcd Version: {version}")
        words = f"{path} is etcd {version}, .* needs 3.5.16 or later"
        with pytest.raises(ToolMissing, match=words):
            check(path)
    with pytest.raises(ToolMissing, match="does not report an etcd version"):
        check(fake(tmp_path, "hello"))
    with pytest.raises(ToolMissing, match="cannot be run"):
        check(tmp_path / "nothing")


def test_a_good_one_of_the_machine_is_taken_and_an_old_one_passed_over(
    tmp_path: Path, fetched: list[str]
) -> None:
    tools, system = tmp_path / "tools", tmp_path / "system"
    good = fake(system / "usr" / "bin", "etcd Version: 3.5.16")
    fake(tmp_path / "bin", "etcd Version: 3.4.23")
    said: list[str] = []
    assert find(tools, said.append, system) == good
    assert "is etcd 3.4.23, which is too old" in said[0]
    fake(tmp_path / "bin", "etcd Version: 3.5.17")
    assert find(tools, system=system) == tmp_path / "bin" / "etcd"
    assert fetched == []


def test_it_is_fetched_once_also_by_several_at_once(tmp_path: Path, fetched: list[str]) -> None:
    tools, found = tmp_path / "tools", list[Path]()
    # What an interrupted installation left is not used.
    fake(tools / ".x" / "root" / "usr" / "bin", "etcd Version: 3.5.99")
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
    assert fetched == ["etcd-server"]


def test_when_apt_has_none_it_is_said_what_was_tried_and_what_helps(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fetch(*_: object, **__: object) -> None:
        raise apt.AptFailed("bookworm: only 3.4.23-4")

    monkeypatch.setattr(apt, "fetch", fetch)
    with pytest.raises(
        ToolMissing, match=r"bookworm: only 3\.4\.23-4.*3.5.16 or later.*KESSAI_ETCD"
    ):
        find(tmp_path / "tools", system=tmp_path)
    assert list((tmp_path / "tools").iterdir()) == [tmp_path / "tools" / ".lock"]


def test_a_library_that_moves_no_clock_is_refused(tmp_path: Path) -> None:
    library = tmp_path / "libfaketimeMT.so.1"
    with pytest.raises(ToolMissing, match=r"cannot be used|does not move"):
        faketime.check(library)
    library.write_bytes(b"no library")
    with pytest.raises(ToolMissing, match="does not move"):
        faketime.check(library)


def test_a_variable_overrides_the_search(tmp_path, monkeypatch):
    fake(tmp_path / "bin", "etcd Version: 3.5.17")
    chosen = fake(tmp_path / "mine", "etcd Version: 3.5.30")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("KESSAI_ETCD", "mine/etcd")
    assert find(tmp_path / "tools") == chosen


@pytest.mark.parametrize(
    ("variable", "search"),
    [("KESSAI_ETCD", find), ("KESSAI_FAKETIME", faketime.find), ("KESSAI_SPIN", spin.find)],
)
def test_an_unusable_override_is_an_error(tmp_path, monkeypatch, variable, search):
    monkeypatch.setenv(variable, str(tmp_path / "missing"))
    with pytest.raises(ToolMissing, match=f"^{variable}: .*missing"):
        search(tmp_path / "tools")


# --- apt ------------------------------------------------------------------------------------------


def test_the_mirrors_are_those_of_this_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", PATH)
    found = apt.mirrors(apt.release()[1])
    assert found
    assert all("://" in each for each in found)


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
def test_the_distribution(
    monkeypatch: pytest.MonkeyPatch, said: dict[str, str], found: tuple[str, str]
) -> None:
    monkeypatch.setattr("platform.freedesktop_os_release", lambda: said)
    assert apt.release() == found
    alpine = {"ID": "alpine", "PRETTY_NAME": "Alpine Linux v3.22"}
    monkeypatch.setattr("platform.freedesktop_os_release", lambda: alpine)
    with pytest.raises(apt.AptFailed, match=r"this is Alpine Linux v3\.22, not Debian or Ubuntu"):
        apt.release()


@pytest.mark.parametrize("suite", ["bookworm", "stable"])
def test_mirrors_are_found_before_the_first_update(tmp_path, monkeypatch, suite):
    (tmp_path / "empty").mkdir()
    (tmp_path / "sources.list").write_text(f"deb file:{tmp_path}/mirror {suite} main\n")
    (tmp_path / "apt.conf").write_text(
        f'Dir::State::Lists "{tmp_path}/empty"; Dir::Cache "{tmp_path}/empty";\n'
        f'Dir::Etc::SourceList "{tmp_path}/sources.list";\n'
        f'Dir::Etc::SourceParts "{tmp_path}/empty";\n'
    )
    monkeypatch.setenv("PATH", PATH)
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))
    assert apt.mirrors("bookworm") == (f"file:{tmp_path}/mirror/",)
