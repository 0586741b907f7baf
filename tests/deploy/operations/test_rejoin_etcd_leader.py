"""A member rejoins a real etcd that knows its users by their certificates."""

import time
from contextlib import ExitStack
from functools import partial
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from coordinator.etcd.admin import EtcdAdmin
from deploy.clusters import etcd_health
from deploy.environment import child_environment
from deploy.local import etcd
from deploy.local.program import Program
from deploy.operations import etcd_auth
from deploy.operations.last_site_etcd import rejoin_members
from deploy.tls import certificates
from tests.deploy import small
from tests.waiting import until


@pytest.mark.soak(ci=True)
def test_member_gets_its_vote_while_one_that_has_just_rejoined_leads(tmp_path):
    three = replace(small.two_sites(), tls=str(tmp_path / "tls"))
    two = replace(three, etcd=three.etcd[:2])
    last = three.etcd[2]
    certificates.create(tmp_path / "tls", three)
    tls = three.credentials()

    def start(topology, member):
        data = tmp_path / member.name
        command = etcd.command(etcd.find(), topology, member, data, join=member is last)
        program = Program(member.name, tmp_path)
        program.start(command, tmp_path, child_environment())
        stack.callback(program.kill)

    def find_leaders():
        return [each.name for each in two.etcd if EtcdAdmin([each.client], tls).leader_term()]

    cluster = Mock(
        topology=three,
        start=lambda _: start(three, last),
        now_ms=lambda: time.monotonic() * 1000,
        sleep=time.sleep,
    )
    with ExitStack() as stack:
        for member in two.etcd:
            start(two, member)
        for member in two.etcd:
            until(partial(etcd_health.healthy, member.client, tls))
        etcd_auth.enable(two)
        assert rejoin_members(cluster, {until(find_leaders)[0], last.name}, print) == {}
        assert not EtcdAdmin(two.etcd_endpoints, tls).member(last.peers).is_learner
