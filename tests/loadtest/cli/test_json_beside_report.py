"""`capacity` and `compare` leave the file of `--json > FILE` to the result that they print."""

import json

import pytest

from loadtest.reports import page
from loadtest.reports.compare import compare


@pytest.mark.parametrize("prints_json", [True, False])
def test_empty_data_file_is_left_alone_only_if_json_is_printed(drill_report, tmp_path, prints_json):
    out, data = tmp_path / "capacity.html", tmp_path / "capacity.json"
    data.touch()
    page.write_beside_result(compare([drill_report]), out, prints_json=prints_json)
    assert "<html" in out.read_text()
    assert bool(data.read_bytes()) != prints_json


def test_data_is_written_if_json_is_printed_elsewhere(drill_report, tmp_path):
    page.write_beside_result(compare([drill_report]), tmp_path / "a.html", prints_json=True)
    assert json.loads((tmp_path / "a.json").read_text())["kind"] == "kessai drill report"
