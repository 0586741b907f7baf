"""The addresses of a temporary cluster."""

import errno
import socket

import msgspec
import pytest

from coordinator.runtime.addresses import split_address
from deploy.local import ports
from deploy.topology import find

TOPOLOGY = find("one-site-3node")


def peer_address(topology):
    return split_address(topology.nodes[0].peers)


def test_two_runs_get_different_addresses_before_either_listens():
    with ports.on_free_loopback(TOPOLOGY) as first, ports.on_free_loopback(TOPOLOGY) as second:
        assert peer_address(first)[0] != peer_address(second)[0]
        assert peer_address(first)[1] == peer_address(second)[1]


@pytest.mark.parametrize(("busy", "chosen"), [(7201, 17201), (8080, 7201)])
def test_ports_move_only_if_one_is_held_on_every_address(monkeypatch, busy, chosen):
    in_use = OSError(errno.EADDRINUSE, "in use")
    monkeypatch.setattr(ports, "_bind_error", lambda _, port: in_use if port == busy else None)
    with ports.on_free_loopback(TOPOLOGY) as moved:
        assert peer_address(moved)[1] == chosen


@pytest.mark.soak(ci=True)
def test_busy_address_that_cannot_move_is_named_with_its_holder():
    with socket.create_server(("127.0.1.1", 0)) as holder:
        address = f"127.0.1.1:{holder.getsockname()[1]}"
        member = msgspec.structs.replace(TOPOLOGY.etcd[0], client=address)
        with (
            pytest.raises(ports.PortBusy, match=f"{address} .* held by process"),
            ports.on_free_loopback(msgspec.structs.replace(TOPOLOGY, etcd=(member,))),
        ):
            pass
