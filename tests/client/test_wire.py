"""The client's reading of the server's errors."""

import pytest

from kessai_client.wire import decode_status
from node.api import errors
from node.ledger.admission import MAY_CHANGE, Refusal, RefusalKind


@pytest.mark.parametrize("kind", RefusalKind)
def test_client_and_server_agree_on_which_refusals_depend_on_state(kind):
    """Client and server agree on which refusals can turn into approvals as the ledger changes."""
    rejection = errors.rejection_for_refusal(Refusal(kind, "", ""))
    result = decode_status(rejection.code, "", errors.status_details(rejection))
    assert result.depends_on_state is (kind in MAY_CHANGE)
