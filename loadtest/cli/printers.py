"""The commands whose product is their standard output, so that they must fail without it.

Every other command reports its result in its exit status, and goes on if it cannot print.
"""

from typing import Final

from deploy.cli.root_group import IsProduct

_ALWAYS: Final = (
    *("events", "logs", "compose", "availability", "upgrade plan", "cutover status"),
    *("backup list", "backup keygen", "backup archive list", "backup archive export"),
    *("window list", "acquirer held", "acquirer daily-file"),
    *("merchants list", "merchants export", "notices secret", "sales enrol"),
    *("drill list", "drill new", "drill check", "drill show", "drill steps"),
)

PRINTERS: Final[dict[str, IsProduct]] = {
    **dict.fromkeys(_ALWAYS, lambda params: True),
    "notices list": lambda params: not params["check"],
    # These would otherwise run forever after their reader has gone.
    "status": lambda params: params["watch_s"] is not None,
    "audit": lambda params: bool(params["continuous"]) and params["for_s"] is None,
}
"""By the words after `kessai`. The function says whether it applies with the given options."""
