"""The Python in the Debian package, on a host whose own is Debian's."""

import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from coordinator.tls.names import Role
from deploy.local.tools import runtime_lock
from deploy.state import PROJECT
from deploy.tls import authority
from tests.deploy.hosts.lab import Lab, one_site

pytestmark = pytest.mark.soak

PYTHON = "/usr/lib/kessai/bin/python"
HANDSHAKE = f"""{PYTHON} -c '
import socket, ssl
connection = socket.create_connection(("h1", 8443))
ssl.create_default_context().wrap_socket(connection, server_hostname="h1")'"""
IMPORT_EXTENSIONS = f"""cd /usr/lib/kessai/runtime/lib/python3*/lib-dynload && {PYTHON} -Pc '
import os
for file in os.listdir():
    __import__(file.partition(".")[0])'"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with Lab(tmp_path_factory.mktemp("hosts"), ["h1"]) as lab:
        lab.install(one_site(["h1"]))
        yield lab


def test_node_runs_on_the_pinned_python(lab):
    node = "/proc/$(systemctl show --value -p MainPID kessai-node@a1)/exe"
    assert lab.on("h1", f"readlink {node}").stdout.startswith("/usr/lib/kessai/runtime/")
    assert lab.on("h1", f"{PYTHON} -V").stdout.split()[1] == runtime_lock.read_python_version()
    assert "python" not in lab.on("h1", "dpkg-query -Wf '${Depends}' kessai").stdout
    lab.kessai("pay", "--deadline", "120")


def test_every_extension_module_finds_its_libraries(lab):
    lab.on("h1", IMPORT_EXTENSIONS)


def test_time_zones_are_found(lab):
    lab.on("h1", f"{PYTHON} -c 'import zoneinfo; zoneinfo.ZoneInfo(\"Asia/Tokyo\")'")


def test_root_compiles_nothing_because_the_package_has_all_bytecode(lab):
    lab.on("h1", "kessai drill list")
    listed = set(lab.on("h1", "dpkg --listfiles kessai").stdout.splitlines())
    assert set(lab.on("h1", "find /usr/lib/kessai").stdout.splitlines()) <= listed
    assert lab.on("h1", "dpkg --verify kessai").stdout == ""


def test_ca_is_trusted_only_while_the_host_trusts_it(lab):
    ca = authority.generate_ca("company")
    pair = authority.sign(ca, "company", Role.ETCD, "mail", hosts=["h1"], days=1)
    (lab.folder / "company.crt").write_bytes(ca.certificate_pem)
    (lab.folder / "mail.pem").write_bytes(pair.key_pem + pair.certificate_pem)
    lab.run("scp", "company.crt", "mail.pem", "root@h1:/root")
    lab.on("h1", "systemd-run openssl s_server -www -accept 8443 -cert /root/mail.pem")
    lab.await_success("h1", "ss -ltn | grep :8443")
    assert "CERTIFICATE_VERIFY_FAILED" in lab.on("h1", HANDSHAKE, check=False).stderr

    installed = "/usr/local/share/ca-certificates/company.crt"
    lab.on("h1", f"cp company.crt {installed} && update-ca-certificates")
    lab.on("h1", HANDSHAKE)

    lab.on("h1", f"rm {installed} && update-ca-certificates --fresh")
    assert "CERTIFICATE_VERIFY_FAILED" in lab.on("h1", HANDSHAKE, check=False).stderr


def test_each_pinned_package_comes_with_its_licence(lab):
    licences = "/usr/lib/kessai/runtime/share/licenses"
    listed = lab.on("h1", f"cat {licences}/*/PACKAGE").stdout
    assert all(Path(path).stem in listed for path in runtime_lock.read_pins())
    lab.on("h1", f"test -s {licences}/python/LICENSE -a -s {licences}/openssl/LICENSE.txt")


def test_package_names_no_path_of_the_machine_that_built_it(lab):
    paths = [os.fsencode(f"{path}/") for path in (PROJECT, lab.folder, sys.prefix)]
    command = ["dpkg-deb", "--fsys-tarfile", lab.folder / "bundle/kessai.deb"]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE) as unpacking,
        tarfile.open(fileobj=unpacking.stdout, mode="r|") as archive,
    ):
        for member in archive:
            content = archive.extractfile(member).read() if member.isfile() else b""
            content += os.fsencode(member.linkname)
            assert not any(path in content for path in paths), member.name
    assert unpacking.returncode == 0
