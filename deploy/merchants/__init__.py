"""The merchant registry, notices and the public status page (docs/merchants.md)."""

from pathlib import Path
from typing import Final

EXAMPLE: Final = Path(__file__).parent / "example"
"""Sample files for the two nights of a system renewal."""
