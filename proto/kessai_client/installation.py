"""Detects an environment that has both distributions, which installers do not report."""

import os
import warnings
from typing import Final

_SITE: Final = os.path.dirname(os.path.dirname(__file__))


def warn_if_installed_twice(site: str = _SITE) -> None:
    """Warn if both `kessai` and `kessai-client` are installed in the directory `site`."""
    try:
        entries = os.listdir(site)
    except OSError:  # a zip archive, for example
        return
    installed = {entry.partition("-")[0] for entry in entries if entry.endswith(".dist-info")}
    if {"kessai", "kessai_client"} <= installed:
        warnings.warn(
            f"kessai and kessai-client are both installed in {site}. They contain the same "
            "files, so each overwrites the other, and uninstalling one breaks the other. Run "
            "`pip uninstall kessai kessai-client`, then install only one of them again from its "
            "source. kessai includes the client.",
            RuntimeWarning,
            stacklevel=2,
        )
