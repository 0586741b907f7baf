"""The OpenSSH client's errors, for loopback ports that refuse connections."""

import socket

import pytest

from deploy.hosts.ssh import HostUnreachable, Ssh
from deploy.topology import Host


@pytest.mark.parametrize("uses_jump_host", [False, True])
def test_connection_error_names_the_jump_host_only_if_there_is_one(tmp_path, uses_jump_host):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        (config := tmp_path / "config").write_text(
            f"Host *\nHostName 127.0.0.1\nPort {closed.getsockname()[1]}\nBatchMode yes\n"
            + "Host tokyo-1\nProxyJump bastion\n" * uses_jump_host
        )
        with pytest.raises(HostUnreachable, match="cannot connect to tokyo-1") as raised:
            Ssh(str(config)).run(Host("tokyo-1"), ["true"])
    assert ("jump host bastion" in str(raised.value)) == uses_jump_host
    assert (f"`ssh -F {config} tokyo-1 true`" in str(raised.value)) == uses_jump_host
