"""Which member `EtcdAdmin` asks."""

import socket

import pytest

from coordinator.etcd.admin import EtcdAdmin
from coordinator.keyvalue import Unavailable
from tests.ports import free_addresses


@pytest.mark.soak(ci=True)
def test_request_does_not_wait_for_a_hung_first_member(etcd):
    with socket.create_server(("127.0.0.1", 0)) as hung:
        endpoints = [f"127.0.0.1:{hung.getsockname()[1]}", *etcd.from_member(0)]
        admin = EtcdAdmin(endpoints, None, timeout_s=3600)
        connect, asked = admin._connect, []
        admin._connect = lambda endpoint: asked.append(endpoint) or connect(endpoint)
        assert len(admin.members()) == 3
    assert asked.count(endpoints[0]) == 1  # only by the question that goes to all at once


def test_error_names_every_member_if_none_answers():
    endpoints = free_addresses(2)
    with pytest.raises(Unavailable, match=".*".join(endpoints)):
        EtcdAdmin(endpoints, None).members()
