"""The node, coordinator and file generators of release a6be0eb."""

import subprocess
import sys
from pathlib import Path

from tests.compatibility import releases

_GENERATE = """
import sys, msgspec
from pathlib import Path
from coordinator.settings import dump
from deploy import certificates, topology

file = Path(sys.argv[1])
loaded = topology.load(file)
certificates.create(file.with_name("certificates"), loaded)
for name in (node.name for node in loaded.nodes):
    installed = msgspec.structs.replace(loaded, tls=f"/etc/kessai/{name}/certificates")
    settings = installed.settings(name, Path("/var/lib/kessai", name))
    file.with_name(f"{name}.json").write_bytes(dump(settings))
"""


def generate_files(folder: Path, topology_text: str) -> Path:
    """Has the release write `certificates` and NODE.json into `folder`. Returns its checkout."""
    checkout, file = folder / "a6be0eb", folder / "a6be0eb.toml"
    checkout.mkdir()
    file.write_text(topology_text)
    archive = releases.FOLDER / "a6be0eb/servers.tar.xz"
    subprocess.run(["tar", "xf", archive], cwd=checkout, check=True)
    subprocess.run([sys.executable, "-Ec", _GENERATE, file], cwd=checkout, check=True)
    return checkout
