"""Downloads pinned packages from conda-forge, and links them into one folder with their licences.

    python conda.py WORK TARGET PREFIX <PINS

PINS is a JSON object with the SHA-256 of each package, by its path in the channel. TARGET will
work once it is moved to PREFIX. The downloads stay in WORK.

This is a program of its own because rattler's threads go on writing after a cancellation, so only
the end of the process lets the caller delete WORK. It imports nothing of Kessai.
"""

import asyncio
import json
import os
import shutil
import sys
from pathlib import Path
from typing import Final

lazy import rattler

MIRROR: Final = "CONDA_CHANNEL_ALIAS"
"""conda's own variable for the URL below which channels are found."""

_TIMEOUT_S: Final = 900  # for a whole file, of which the largest has 30 MB


def find_channel() -> rattler.Channel:
    """Return conda-forge, on the user's mirror if there is one."""
    if mirror := os.environ.get(MIRROR):
        return rattler.Channel("conda-forge", rattler.ChannelConfig(f"{mirror.rstrip('/')}/"))
    return rattler.Channel("conda-forge")


def make_client() -> rattler.Client:
    """Return an HTTP client with the settings that all of the user's rattler-based tools share."""
    candidates = rattler.Config.config_search_paths("kessai")
    files = [(path, True) for path, is_shared in candidates if is_shared and path.exists()]
    return rattler.Client.from_config(
        rattler.Config.load_from_locations([*files]), timeout=_TIMEOUT_S
    )


def _install(pins: dict[str, str], work: Path, target: Path, prefix: str) -> None:
    """Download, check and link the packages. Their scripts are not run."""
    records = [_build_record(path, sha256) for path, sha256 in pins.items()]
    linking = rattler.install(
        records,
        target,
        cache_dir=work / "cache",
        client=make_client(),
        alternative_target_prefix=prefix,
        execute_link_scripts=False,
        show_progress=False,
    )
    asyncio.run(linking)
    for info in work.glob("cache/*/info"):
        _copy_licences(info, target / "share/licenses")


def _build_record(path: str, sha256: str) -> rattler.RepoDataRecord:
    """Describe a package such as linux-64/zstd-1.5.7-hb78ec9c_7.conda, without the index."""
    subdir, file = path.split("/")
    name, version, build = file.removesuffix(".conda").removesuffix(".tar.bz2").rsplit("-", 2)
    package = rattler.PackageRecord(
        name,
        version,
        rattler.BuildString(build),
        build_number=0,  # only a solver reads it
        subdir=subdir,
        sha256=bytes.fromhex(sha256),
    )
    channel = find_channel().base_url
    return rattler.RepoDataRecord(package, file, f"{channel}{path}", channel)


def _copy_licences(info: Path, licences: Path) -> None:
    """Copy the licence from a package's metadata, which linking leaves out."""
    index = json.loads((info / "index.json").read_bytes())
    folder = licences / index["name"]
    folder.mkdir(parents=True, exist_ok=True)
    summary = "{name}-{version}-{build} from conda-forge: {license}\n".format_map(index)
    (folder / "PACKAGE").write_text(summary)
    if (info / "licenses").exists():  # SQLite is in the public domain
        shutil.copytree(info / "licenses", folder, dirs_exist_ok=True)


if __name__ == "__main__":
    try:
        _install(json.load(sys.stdin), Path(sys.argv[1]), Path(sys.argv[2]), sys.argv[3])
    except Exception as problem:  # rattler's errors have no common base class
        sys.exit(str(problem))
