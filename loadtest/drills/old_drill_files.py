"""Migrates drill files of the first release, and the `drill.json` in its evidence."""

import re
from typing import Any, Final

_RENAMED_KEYS: Final = {"limits": "thresholds", "ground": "on"}
_FIRST_DEFAULT_RATE: Final = 300
_SWITCH: Final = re.compile(r"(standby-)?(switch-\d+|all-switches)|switch:.+")


def migrate(drill: dict[str, Any]) -> dict[str, Any]:
    """Convert a parsed drill file from the first release's layout to the current one.

    Invalid values are left for the reader to report.
    The first release required a top-level `limits` table and later ones have none, so that key
    identifies the layout.
    """
    is_old = "limits" in drill and not drill.keys() & _RENAMED_KEYS.values()
    if not is_old or not isinstance(drill.get("steps"), list):
        return drill
    migrated = {_RENAMED_KEYS.get(key, key): value for key, value in drill.items()}
    migrated.setdefault("load", {"rate": _FIRST_DEFAULT_RATE})
    migrated["steps"] = [_migrate_step(step) for step in drill["steps"]]
    return migrated


def _migrate_step(step: object) -> object:
    """Convert one step of the first release to its current name and keys."""
    match step:
        case {"do": "on-duty", **rest}:
            return {"do": "operators", **rest}
        case {"do": "heal", "all": bool(everything), **rest}:
            return {"do": "heal", "latest": not everything, **rest}
        case {"do": "heal", **rest}:
            return {"do": "heal", "latest": True, **rest}
        case {"do": "start" | "resume", "target": target, **rest}:
            return {"do": "heal", "target": target, **rest}
        case {"do": "whole", **rest}:
            return {"do": "whole", "all_nodes": True, **rest}
        case {"do": "lossy", "target": str(target), **rest} if _SWITCH.fullmatch(target):
            return {"do": "lossy-switch", "target": target, **rest}
    return step
