"""When the channel to an etcd member dials."""

import asyncio
import socket
from unittest.mock import Mock

import grpc.aio
import pytest

from coordinator.etcd.member import Member
from tests.ports import free_port
from tests.waiting import LIMIT_S


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_lost_member_is_dialled_only_once_its_port_accepts_connections(host):
    member = Member(f"{host}:{free_port()}")
    member.checked = True
    assert not await member.connect(LIMIT_S)
    assert member.channel.get_state() is grpc.ChannelConnectivity.IDLE

    server = grpc.aio.server()
    server.add_insecure_port(member.endpoint)
    await server.start()
    assert await member.connect(LIMIT_S)
    await member.channel.close()
    await server.stop(None)


async def test_new_member_is_dialled_at_once():
    member = Member(f"127.0.0.1:{free_port()}")
    assert not await member.connect(LIMIT_S)
    assert member.channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE
    await member.channel.close()


@pytest.mark.parametrize("host", ["localhost", "ipv4:127.0.0.1"])
async def test_lost_member_is_dialled_if_only_grpc_can_resolve_it(host, monkeypatch):
    """gRPC keeps a name's addresses while DNS is down, and takes other forms of address."""
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror))
    server = grpc.aio.server()
    port = server.add_insecure_port(f"127.0.0.1:{free_port()}")
    await server.start()
    member = Member(f"{host}:{port}")
    member.checked = True
    try:
        assert await member.connect(LIMIT_S)
    finally:
        await member.channel.close()
        await server.stop(None)


@pytest.mark.soak(ci=True)
async def test_lost_member_is_dialled_if_the_lookup_hangs(monkeypatch):
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "getaddrinfo", lambda *_, **__: loop.create_future())
    member = Member(f"localhost:{free_port()}")
    member.checked = True
    assert not await member.connect(8)
    assert member.channel.get_state() is grpc.ChannelConnectivity.TRANSIENT_FAILURE
    await member.channel.close()
