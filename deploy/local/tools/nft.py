"""nft, by which a network loses packets. Debian has it, but does not install it by itself."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from deploy.local.tools.tool import Tool, version_of


def command(nft: Path) -> list[str]:
    """How it is run: one that was fetched has its libraries beside it."""
    libraries = ":".join(str(each) for each in nft.parent.parent.parent.glob("usr/lib/*-linux-gnu"))
    return ["env", f"LD_LIBRARY_PATH={libraries}", str(nft)]


find: Final = Tool(
    packages=("nftables", "libnftables1", "libnftnl11", "libjansson4"),
    inside="usr/sbin/nft",
    check=lambda nft: version_of(*command(nft)),
).find
