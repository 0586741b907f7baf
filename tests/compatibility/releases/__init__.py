"""Files that each release wrote or shipped. They are never regenerated.

A folder is named after its release's version, or after its commit for the releases before 0.3.0.

surface.txt      the output of tests/compatibility/surface.py, for the latest release only
doc-links.txt    the output of tests/compatibility/doc_links.py, for the latest release only
frames.txt       the output of tests/compatibility/acquirer_frames.py
data.tar.xz      a stopped cluster
servers.tar.xz   the node, the coordinator, and the generators of their settings and certificates
inputs.tar.xz    the output of tests/compatibility/input_files.py
drills.tar.xz    the built-in drills
evidence*.tar.xz the evidence of one drill each
evidence*.json   the figures that the release itself reported for that evidence
"""

import tarfile
from pathlib import Path

FOLDER = Path(__file__).parent
FIRST = "2f9998f"
LATEST = "0.9.0"
LATEST_COMMIT = "2a4a3e1"


def lines(release, name):
    text = (FOLDER / release / name).read_text(encoding="utf-8")
    return {line for line in text.splitlines() if line and not line.startswith("#")}


def unpack(release, name, target):
    """Extracts an archive's files directly into `target`."""
    target.mkdir(exist_ok=True)
    with tarfile.open(FOLDER / release / f"{name}.tar.xz") as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            (target / Path(member.name).name).write_bytes(archive.extractfile(member).read())
    return target
