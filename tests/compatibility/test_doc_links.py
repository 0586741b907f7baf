"""The pages and anchors that the latest release's messages and alerts name still exist."""

import pytest

from deploy.operations.alarms.types import ALARM_TYPES
from tests.compatibility.doc_links import current_links, links_in
from tests.compatibility.releases import LATEST, lines
from tests.test_docs import DOCS, anchors


def resolves(link):
    path, _, anchor = link.partition("#")
    page = DOCS / path
    return page.is_file() and (not anchor or anchor in anchors(page))


def test_released_links_resolve():
    links = [line.removeprefix("doc ") for line in lines(LATEST, "doc-links.txt")]
    assert links
    assert [link for link in links if not resolves(link)] == []


@pytest.mark.soak(ci=True)
def test_next_snapshot_has_every_alarms_runbook_and_no_broken_link():
    links = current_links()
    assert {f"operations/{each.runbook}.md" for each in ALARM_TYPES.values()} <= links
    assert "monitoring.md#payments-are-down" in links
    assert [link for link in links if not resolves(link)] == []


@pytest.mark.parametrize("link", ["no-such-page.md", "cli.md#no-such-heading"])
def test_missing_page_or_heading_does_not_resolve(link):
    assert not resolves(link)


@pytest.mark.parametrize(
    ("source", "links"),
    [
        ("f\"see {doc_path('etcd.md')}\"", {"etcd.md"}),
        ('docs_epilog(\n    "operations/backup.md"\n)', {"operations/backup.md"}),
        ('{{ or $externalLabels.kessai_docs "docs" }}/a.md#b-c', {"a.md#b-c"}),
        ('AlarmType(\n    "critical", "etcd-full", "")', {"operations/etcd-full.md"}),
        ("See docs/cli.md.", {"cli.md"}),
        ('doc_path(f"operations/{runbook}.md")', set()),
        ("https://example.org/docs/other.md", set()),
    ],
)
def test_links_are_found_in_each_form_that_the_product_uses(source, links):
    assert links_in(source) == links
