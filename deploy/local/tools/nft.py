"""Locates or downloads `nft`, which network faults use to drop packets."""

from pathlib import Path
from typing import Final

from deploy.local.tools.tool import Tool, version_of


def command(nft: Path) -> list[str]:
    """The command that runs `nft` with any libraries that were downloaded with it."""
    root = nft.parent.parent.parent
    folders = [*root.glob("usr/lib/*-linux-gnu"), *root.glob("lib/*-linux-gnu")]
    libraries = ":".join(map(str, folders))
    return ["env", f"LD_LIBRARY_PATH={libraries}", str(nft)]


find: Final = Tool(
    packages=("nftables", "libnftables1", "libnftnl11", "libjansson4"),
    dependencies=r"lib.*",
    inside="usr/sbin/nft",
    check=lambda nft: version_of(*command(nft)),
).find
