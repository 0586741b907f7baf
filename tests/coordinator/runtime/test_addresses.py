"""Parsing of `host:port`."""

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from coordinator.runtime.addresses import join_address, split_address
from coordinator.runtime.settings import path_addresses


@seed(1)
@settings(deadline=None)
@given(st.ip_addresses().map(str), st.integers(0, 65535))
def test_split_address_inverts_join_address(host, port):
    assert split_address(join_address(host, port)) == (host, port)


@pytest.mark.parametrize(
    "address", ["", "7101", ":7101", "::1:7101", "[::1]", "[127.0.0.1]:1", "a:65536", "a:1\n"]
)
def test_split_address_rejects_a_malformed_address(address):
    with pytest.raises(ValueError, match="expected"):
        split_address(address)


def test_network_paths_of_one_node_may_mix_ipv4_and_ipv6_addresses():
    assert path_addresses("127.0.0.1:7101", ["::1"]) == ("127.0.0.1:7101", "[::1]:7101")
