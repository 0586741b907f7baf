"""Archives the input files that a release ships, with what the release itself reads from them.

    python -m tests.compatibility.input_files tests/compatibility/releases/NAME/inputs.tar.xz

Users copy these files and edit them, so a later release must read the same from each.
"""

import json
import shutil
import sys
import tarfile
import tempfile
from pathlib import Path

import msgspec
from click.testing import CliRunner

from deploy import topology
from deploy.state import PROJECT
from loadtest.cli.validate.command import validate
from loadtest.drills.definition import drill
from loadtest.own_system.books.system import OwnSystem
from loadtest.own_system.drill import definition

RESULTS = "results.json"
_SYSTEM = "template-system.py"
_SHIPPED = (
    "deploy/hosts/staging.toml",
    "deploy/merchants/example/*",
    "deploy/topologies/*.toml",
    "loadtest/availability/assumptions.toml",
    "loadtest/drills/catalogue/*.toml",
    "loadtest/examples/template/drill.toml",
    "loadtest/examples/template/system.py",
    "loadtest/load/examples/*",
)


def read_input(path):
    """Return every setting of a drill, topology or system file, or else what `validate` reports."""
    if path.name.startswith("catalogue-"):
        result = drill.load(path)  # `validate` would also ask whether this machine can run it
    elif path.name.startswith(("topologies-", "hosts-")):
        result = topology.load(path)
    elif path.name == _SYSTEM:
        system = OwnSystem.load(path)
        result = {"file": system.file, "faults": system.faults}
    elif path.name.startswith("template-"):
        system = OwnSystem.load(path.with_name(_SYSTEM))
        result = definition.load(path, system.file.name, system.faults)
    else:
        (report,) = json.loads(CliRunner().invoke(validate, [str(path), "--json"]).stdout)
        assert report["valid"], report["message"]
        result = {"kind": report["kind"], **report["summary"]}
    text = msgspec.json.encode(result, order="deterministic").decode()
    return json.loads(text.replace(str(path.parent), "."))


def write_archive(target):
    with tempfile.TemporaryDirectory() as scratch, tarfile.open(target, "w:xz") as archive:
        folder = Path(scratch)
        for pattern in _SHIPPED:
            for path in PROJECT.glob(pattern):
                shutil.copy(path, folder / f"{path.parent.name}-{path.name}")
        results = {path.name: read_input(path) for path in sorted(folder.iterdir())}
        (folder / RESULTS).write_text(json.dumps(results, indent=1))
        archive.add(folder, "inputs")


if __name__ == "__main__":
    write_archive(sys.argv[1])
