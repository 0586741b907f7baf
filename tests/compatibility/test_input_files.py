"""The topologies, drills and sample files of a release are read as that release read them."""

import hashlib
import json
import re

import pytest

from tests.compatibility.input_files import RESULTS, read_input
from tests.compatibility.releases import FOLDER, unpack

# docs/upgrading.md tells users to delete these keys, and names the changed defaults.
DELETED_KEYS = re.compile(r"(, |^)(scale|failover|headroom|min_rate) = \w+|min_rate = \d+", re.M)
INTENDED = re.compile(
    r"/(scale|failover|headroom|min_rate|wait_for_other_site): was \S+, is missing$"
    r"|/load/rate: was (300|150)(\.0)?, is 50\.0$|/refused_percent: was 1\.0, is None$"
)
OLD_IMPORT = "from loadtest.client.system "  # that page also tells users to change this line


def differences(old, new, path=""):
    """Yield each value of `old` that `new` lacks or changes. `new` may have more keys."""
    if isinstance(old, dict) and isinstance(new, dict):
        for key, value in old.items():
            yield from differences(value, new.get(key, "missing"), f"{path}/{key}")
    elif isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        yield from differences(dict(enumerate(old)), dict(enumerate(new)), path)
    elif old != new:
        yield f"{path}: was {old}, is {new}"


@pytest.mark.parametrize("release", sorted(p.parent.name for p in FOLDER.glob("*/inputs.tar.xz")))
def test_input_files_of_a_release_keep_their_results(release, tmp_path):
    released = json.loads((unpack(release, "inputs", tmp_path) / RESULTS).read_text())
    assert released
    for result in released.values():
        result.pop("doubts", None)  # a table with a doubtful column is now refused
    for path in [*tmp_path.glob("catalogue-*.toml"), *tmp_path.glob("*-drill.toml")]:
        path.write_text(DELETED_KEYS.sub("", path.read_text("utf-8")), "utf-8")
    for path in tmp_path.glob("*-system.py"):
        if OLD_IMPORT in (text := path.read_text("utf-8")):
            path.write_text(text.replace(OLD_IMPORT, "from kessai "), "utf-8")
            released[path.name]["file"]["sha256"] = hashlib.sha256(path.read_bytes()).hexdigest()
    found = differences(released, {name: read_input(tmp_path / name) for name in released})
    changed = [each for each in found if not INTENDED.search(each)]
    assert not changed, "\n".join(changed)


@pytest.mark.parametrize(
    ("steps", "count"), [([{"a": 1, "b": 2}], 0), ([{"a": 2}], 1), ([{}], 1), ([], 1)]
)
def test_added_key_is_no_difference_but_a_changed_or_missing_value_is(steps, count):
    assert len(list(differences({"steps": [{"a": 1}]}, {"steps": steps}))) == count
