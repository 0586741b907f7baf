"""When the channel to an etcd member dials."""

import grpc.aio

from coordinator.etcd.member import Member
from tests.ports import free_port
from tests.waiting import LIMIT_S


async def test_lost_member_is_dialled_only_once_its_port_accepts_connections():
    member = Member(f"127.0.0.1:{free_port()}")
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
