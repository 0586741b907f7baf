"""Orders the checks that a command must pass before it is logged, for both engines.

An e-money advice is rejected at once as not found if its sender may not learn whether the original
exists (C5). That applies in two cases:

- The original is absent, and its key belongs to another terminal.
- The original belongs to another merchant, and is not an unresolved card write with the same card
  token.
"""

from collections.abc import Callable, Sequence

from node.ledger.admission import Admit
from node.ledger.availability import with_log_format_check, with_offered_check
from node.ledger.contracts import RegistryView, with_registry_check
from node.ledger.windows import AdmitAt, Windows, with_window_check


def build_admission(
    admit: Admit,
    *,
    log_format: Callable[[], int],
    registry: Callable[[], RegistryView],
    windows: Callable[[], Windows],
    site: str,
    services: Sequence[str],
) -> AdmitAt:
    """Extend the ledger's own check, `admit`, with the four pre-checks.

    A replay always gets its stored receipt. If several checks refuse a command, its terminal gets
    the first refusal in this order: service window, service not offered at `site`, merchant
    registry, `admit`, log format. Empty `services` means that the site offers all.
    """
    supported = with_log_format_check(log_format, admit)
    contracted = with_registry_check(registry, supported)
    offered = with_offered_check(site, services, contracted)
    return with_window_check(windows, offered, lambda merchant: registry().contracts(merchant))
