"""`kessai report` replaces only an earlier report."""

import pytest

from deploy.bilingual import BilingualText
from loadtest.reports.page import environment
from loadtest.reports.words import word
from tests.compatibility.command_line import kessai
from tests.loadtest.invented_runs import judge_load, sales


@pytest.fixture
def run(tmp_path):
    judge_load(tmp_path / "run", sales())
    return tmp_path / "run"


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("baseline.json", b'{"ruling": "pass", "workload": {}}'),
        ("baseline.json", b'{"kind": "kessai design review"}'),
        ("baseline.json", b"\xff not JSON"),
        ("baseline.html", b"<title>Locust</title>"),
        ("baseline.html", '<title id="title">Healthy 正常 – Kessai 決済</title>'.encode()),
        ("baseline.html", "<title>Service status – Kessai</title>".encode()),
    ],
)
def test_other_file_is_kept_and_nothing_is_written(run, tmp_path, name, content):
    (tmp_path / name).write_bytes(content)
    result = kessai("report", run, "--out", tmp_path / "baseline.html")
    assert result.exit_code == 2
    assert name in result.stderr
    assert [each.read_bytes() for each in tmp_path.glob("baseline.*")] == [content]


def test_empty_file_and_earlier_report_are_replaced(run, tmp_path):
    page = tmp_path / "page.html"
    page.touch()
    page.with_suffix(".json").touch()
    assert kessai("report", run, "--out", page).exit_code == 0
    judge_load(tmp_path / "second-run", sales())
    assert kessai("report", tmp_path / "second-run", "--out", page).exit_code == 0
    assert "second-run" in page.read_text()


@pytest.mark.parametrize(
    ("kind", "is_replaced"),
    [
        (word("report").en, True),
        (word("load_report").en, True),
        (word("live_title").en, True),
        ("Incident timeline", False),
        ("Design review", False),
    ],
)
def test_only_a_report_is_replaced_of_the_pages_that_share_its_layout(
    run, tmp_path, kind, is_replaced
):
    template = '{% extends "base.html" %}{% block kind %}{{ kind|both }}{% endblock %}'
    content = environment().from_string(template).render(kind=BilingualText(kind, "種別"))
    page = tmp_path / "page.html"
    page.write_text(content, encoding="utf-8")
    assert kessai("report", run, "--out", page).exit_code == (0 if is_replaced else 2)
    assert (page.read_text(encoding="utf-8") != content) == is_replaced
