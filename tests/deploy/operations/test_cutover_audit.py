"""What a cutover reports when its audit or its switchover does not succeed."""

from unittest.mock import MagicMock

import pytest

from deploy.clusters import ClusterError, ClusterNotReady
from deploy.operations import cutover_steps, site_switch
from deploy.operations.audit import ClusterAudit


@pytest.mark.parametrize(
    ("problems", "message"), [((), "could not be compared"), (("digest differs",), "do not match")]
)
def test_cutover_reports_a_replica_mismatch_only_if_the_audit_found_one(
    problems, message, monkeypatch
):
    """A migration does not claim that replicas differ if its audit merely could not finish."""
    result = ClusterAudit(7, (), problems, {"a1": "is slow"}, late=("a1",))
    monkeypatch.setattr(cutover_steps, "audit", lambda *_, **__: result)
    with pytest.raises(ClusterError, match=f"{message}: .*a1") as raised:
        cutover_steps.CutoverRunner._compare(MagicMock(), MagicMock(), rounds=1)
    assert isinstance(raised.value, ClusterNotReady) == (not problems)


def test_cutover_whose_switchover_is_late_has_timed_out(monkeypatch):
    def switch(topology, to, **_):
        site_switch.await_leader_in(topology, to, 0, None)

    monkeypatch.setattr(site_switch, "_statuses", lambda _: {})
    monkeypatch.setattr(site_switch, "switch", switch)
    with pytest.raises(ClusterNotReady, match="no node serves"):
        cutover_steps.CutoverRunner._switch(MagicMock(), "b")
