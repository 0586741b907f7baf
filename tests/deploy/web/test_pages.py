"""The console in a real browser, during cluster failures and when its server stops."""

import http.client
import subprocess
import sys
import threading
import time
from collections.abc import Iterable
from pathlib import Path

import pytest
from msgspec.structs import replace
from playwright.sync_api import expect

from deploy.cli.console import PORT
from deploy.clusters.node_client import NodeStatus, StatusPoll
from deploy.local.processes import ProcessCluster
from deploy.state import PROJECT, STATE
from deploy.topology import DEFAULT, load
from deploy.web import observer
from tests.deploy.small import leading, topology, two_sites
from tests.deploy.web.pages import (
    LONG_MS,
    ConsoleServer,
    assert_accessible,
    browser,
    expect_text,
    paying,
)


@pytest.mark.parametrize(
    "sites",
    [pytest.param(1, marks=pytest.mark.soak(ci=True)), pytest.param(2, marks=pytest.mark.soak)],
)
def test_console_survives_leader_loss_and_warns_when_its_updates_stop(
    tmp_path: Path, sites: int
) -> None:
    """The web console shows the new leader after a kill, and warns once its own server stops."""
    layout = two_sites("pages") if sites == 2 else topology("pages")
    if sites == 1:
        layout = replace(layout, etcd=layout.etcd[:1])
    with ProcessCluster(layout, tmp_path, owned=True) as cluster:
        cluster.start()
        with browser() as started, ConsoleServer(cluster) as served:
            page = started.new_page(reduced_motion="reduce")
            page.goto(served.url)
            expect_text(page, "answer", "Serving")
            if sites == 2:  # the page is checked again below, in Japanese
                assert_accessible(page)
            before = leading(cluster).node
            cluster.kill([before])
            expect_text(page, "alarms", f"{before} is unreachable")
            expect_text(page, "answer", "leader")
            expect(page.locator("#map .leader")).not_to_contain_text(before, timeout=LONG_MS)
            # With the keyboard alone: the first key leads past the head, the language is a link.
            page.keyboard.press("Tab")
            expect(page.locator(".skip")).to_be_focused()
            page.get_by_role("link", name="日本語").focus()
            page.keyboard.press("Enter")
            expect_text(page, "answer", "稼働中")
            assert_accessible(page)
            served.stop()
            expect(page.locator("#no-news")).to_be_visible(timeout=LONG_MS)


@pytest.mark.soak
def test_console_shows_a_site_outage_and_extra_viewers_add_no_node_polls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(observer, "StatusPoll", CountingPoll)
    with ProcessCluster(load(DEFAULT), tmp_path, owned=True) as cluster:
        cluster.start()
        with browser() as started, ConsoleServer(cluster) as served, paying(cluster):
            page = started.new_page()
            page.goto(served.url)
            expect_text(page, "answer", "a whole site")
            asked, since_s = CountingPoll.asked, time.monotonic()
            for _ in range(50):
                threading.Thread(target=_listen, args=(served.url,), daemon=True).start()
            expect(page.locator("#figures")).not_to_contain_text(" 0/s", timeout=LONG_MS)
            cluster.kill([f"site:{leading(cluster).site}"])
            expect_text(page, "map", "unreachable")
            expect(page.locator("#course .gone")).to_be_visible(timeout=LONG_MS)
            expect_text(page, "answer", "one node")
            # Once a second, as for a single page.
            assert 0 < CountingPoll.asked - asked <= time.monotonic() - since_s + 2


class CountingPoll(StatusPoll):
    """Counts how often all nodes are asked."""

    asked = 0

    def ask(self, timeout_s: float, names: Iterable[str] = ()) -> dict[str, NodeStatus | None]:
        CountingPoll.asked += 1
        return super().ask(timeout_s, names)


def _listen(url: str) -> None:
    host = url.removeprefix("http://")
    connection = http.client.HTTPConnection(host)
    connection.request("GET", "/live")
    answer = connection.getresponse()
    while answer.read1():
        pass


@pytest.mark.soak
@pytest.mark.alone  # it uses the checkout's own cluster folder
def test_drill_page_shows_a_live_drill_and_its_button_stops_it() -> None:
    command = [sys.executable, str(PROJECT / "kessai.py")]
    command += ["drill", "run", "leader-crash", "--on", "processes", "--watch"]
    before = set((STATE / "evidence").glob("*"))
    drill = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
    with drill, browser() as started:
        assert drill.stdout is not None
        for line in drill.stdout:
            if line.startswith("-- kill"):
                break
        page = started.new_page()
        page.goto(f"http://127.0.0.1:{PORT}/drill")
        expect_text(page, "whole", "live")
        assert_accessible(page)
        page.get_by_role("button", name="Stop and recover").click()
        assert drill.wait() == 130, "interrupted, and healed"
    (folder,) = set((STATE / "evidence").glob("*")) - before
    assert not (folder / "playing.json").exists()
