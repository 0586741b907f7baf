"""Unpacks the real runs that were sealed in an evidence format."""

import tarfile
from pathlib import Path


def unpack(evidence_format, target):
    """Extract the runs of a format into folders of `target`, and return it."""
    with tarfile.open(Path(__file__).with_name(f"evidence-{evidence_format}.tar.xz")) as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            path = target / member.name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive.extractfile(member).read())
    return target
