"""The download of the runtime, from a mirror on loopback that has a small stand-in for Python."""

import hashlib
import io
import json
import os
import platform
import re
import signal
import ssl
import sys
import tarfile
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest

from coordinator.tls.names import Role
from deploy.clusters import ClusterError
from deploy.hosts import package
from deploy.local.docker import image
from deploy.local.tools import runtime, runtime_lock
from deploy.signals import interrupt_on_signals
from deploy.tls import authority

SUBDIR = runtime_lock.SUBDIRS[platform.machine()]
PATH = f"{SUBDIR}/python-3.15.7-0.tar.bz2"
PLACEHOLDER = "/opt/placeholder"
FILES = {
    str(runtime.PYTHON): "#!/bin/sh\n",
    "bin/idle3": "",
    "ssl/openssl.cnf": f"dir = {PLACEHOLDER}/ssl",
}


def build_package(licence="terms"):
    paths = [{"_path": name, "path_type": "hardlink"} for name in FILES]
    paths[-1] |= {"file_mode": "text", "prefix_placeholder": PLACEHOLDER}
    index = {"name": "python", "version": "3.15.7", "build": "0", "build_number": 0}
    info = {
        "info/index.json": json.dumps(index | {"subdir": SUBDIR, "license": "Python-2.0"}),
        "info/paths.json": json.dumps({"paths": paths, "paths_version": 1}),
        "info/licenses/LICENSE": licence,
    }
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w:bz2") as archive:
        for name, text in (info | FILES).items():
            member = tarfile.TarInfo(name)
            member.size, member.mode = len(text), 0o755
            archive.addfile(member, io.BytesIO(text.encode()))
    return content.getvalue()


PACKAGE = build_package()


class Mirror(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append(self.path)
        status, body = self.server.respond()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@contextmanager
def serving(tls=None):
    with ThreadingHTTPServer(("127.0.0.1", 0), Mirror) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        server.requests, server.respond = [], lambda: (200, PACKAGE)
        server.address = f"127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield server
        finally:
            server.shutdown()


@pytest.fixture
def lock(tmp_path, monkeypatch):
    file = tmp_path / "runtime.lock"
    file.write_text(f"# comment\n{hashlib.sha256(PACKAGE).hexdigest()}  {PATH}\n")
    monkeypatch.setattr(runtime_lock, "FILE", file)
    return file


@pytest.fixture
def mirror(lock, tmp_path, monkeypatch):
    for name in [name for name in os.environ if re.search("_PROXY$|_OFFLINE$", name.upper())]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    with serving() as server:
        monkeypatch.setenv("CONDA_CHANNEL_ALIAS", f"http://{server.address}/conda")
        yield server


@pytest.fixture
def tools(tmp_path):
    return tmp_path / "my tools"


def left_in(tools):
    return [path.name for path in tools.iterdir() if path.name != ".lock"]


@pytest.mark.soak(ci=True)
def test_runtime_is_downloaded_once_and_prepared_for_its_place_on_a_host(
    mirror, tools, monkeypatch
):
    folder = runtime.find(print, tools)
    assert (folder / "ssl/openssl.cnf").read_text() == "dir = /usr/lib/kessai/runtime/ssl"
    assert os.readlink(folder / "ssl/cert.pem") == "/etc/ssl/certs/ca-certificates.crt"
    assert (folder / "share/licenses/python/LICENSE").read_text() == "terms"
    assert not (folder / "bin/idle3").exists()
    assert not (folder / "conda-meta").exists()
    monkeypatch.setenv("KESSAI_OFFLINE", "1")
    assert runtime.find(print, tools) == folder
    assert mirror.requests == [f"/conda/conda-forge/{PATH}"]
    assert left_in(tools) == [folder.name]


def test_offline_setting_refuses_the_download(mirror, tools, monkeypatch):
    monkeypatch.setenv("KESSAI_OFFLINE", "1")
    with pytest.raises(ClusterError, match=r"3\.15\.7: KESSAI_OFFLINE"):
        runtime.find(print, tools)
    assert mirror.requests == []


def test_missing_library_is_named_with_the_command_that_installs_it(mirror, tools, monkeypatch):
    monkeypatch.setitem(sys.modules, "rattler", None)
    with pytest.raises(ClusterError, match=r"pip install .*py-rattler"):
        runtime.find(print, tools)


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    ("response", "reason"),
    [((200, build_package("other terms")), "hash mismatch"), ((404, b""), "404")],
)
def test_failed_download_leaves_nothing_and_shows_no_credential(
    mirror, tools, monkeypatch, response, reason
):
    monkeypatch.setenv("CONDA_CHANNEL_ALIAS", f"http://ci:secret-word@{mirror.address}/secret-path")
    mirror.respond = lambda: response
    with pytest.raises(ClusterError, match=reason) as failure:
        runtime.find(print, tools)
    assert "secret" not in str(failure.value)
    assert left_in(tools) == []


@pytest.mark.soak(ci=True)
def test_interrupted_download_leaves_nothing(mirror, tools):
    has_ended = threading.Event()

    def interrupt():
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        has_ended.wait()
        return 200, b""

    mirror.respond = interrupt
    try:
        with interrupt_on_signals(), pytest.raises(KeyboardInterrupt):
            runtime.find(print, tools)
    finally:
        has_ended.set()
    assert left_in(tools) == []


@pytest.mark.soak(ci=True)
def test_download_goes_through_the_users_proxy(mirror, tools, monkeypatch):
    with serving() as proxy:
        monkeypatch.setenv("http_proxy", f"http://{proxy.address}")
        runtime.find(print, tools)
    assert proxy.requests == [f"http://{mirror.address}/conda/conda-forge/{PATH}"]
    assert mirror.requests == []


@pytest.mark.soak(ci=True)
def test_download_uses_a_mirror_in_rattlers_configuration(mirror, tools, tmp_path):
    settings = tmp_path / "config/rattler/config.toml"
    settings.parent.mkdir(parents=True)
    channel = f"http://{mirror.address}/conda/conda-forge"
    settings.write_text(f'[mirrors]\n"{channel}" = ["http://{mirror.address}/other"]\n')
    runtime.find(print, tools)
    assert mirror.requests == [f"/other/{PATH}"]


@pytest.mark.soak
def test_mirror_with_a_private_ca_is_refused_until_the_user_trusts_it(
    mirror, tools, tmp_path, monkeypatch
):
    """This is slow because rattler retries."""
    ca = authority.generate_ca("company")
    pair = authority.sign(ca, "company", Role.ETCD, "mirror", hosts=["127.0.0.1"], days=1)
    (tmp_path / "ca.pem").write_bytes(ca.certificate_pem)
    (tmp_path / "mirror.pem").write_bytes(pair.key_pem + pair.certificate_pem)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(tmp_path / "mirror.pem")
    with serving(tls) as secure:
        monkeypatch.setenv("CONDA_CHANNEL_ALIAS", f"https://{secure.address}")
        with pytest.raises(ClusterError, match="certificate"):
            runtime.find(print, tools)
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
        assert runtime.find(print, tools).exists()


def test_bytecode_names_the_installed_path_and_a_broken_module_is_named(tmp_path):
    (tmp_path / "runtime/bin").mkdir(parents=True)
    (tmp_path / "runtime" / runtime.PYTHON).symlink_to(sys.executable)
    code = tmp_path / "root/usr/lib"
    code.mkdir(parents=True)
    (code / "good.py").write_text("x = 1")
    runtime.compile_bytecode(tmp_path / "runtime", tmp_path / "root")
    (bytecode,) = code.glob("__pycache__/*")
    assert b"/usr/lib/good.py" in bytecode.read_bytes()
    assert bytes(tmp_path) not in bytecode.read_bytes()
    (code / "bad.py").write_text("x = (")
    with pytest.raises(ClusterError, match=r"bad\.py"):
        runtime.compile_bytecode(tmp_path / "runtime", tmp_path / "root")


@pytest.mark.parametrize("machine", runtime_lock.SUBDIRS)
def test_lock_pins_python_and_openssl_for_each_architecture(machine, monkeypatch):
    monkeypatch.setattr(platform, "machine", lambda: machine)
    pins = runtime_lock.read_pins()
    assert all(re.fullmatch("[0-9a-f]{64}", sha256) for sha256 in pins.values())
    assert any("/openssl-" in path for path in pins)
    assert runtime_lock.read_python_version().startswith(f"{runtime_lock.SERIES}.")


def test_other_architecture_is_refused(monkeypatch):
    monkeypatch.setattr(platform, "machine", lambda: "riscv64")
    with pytest.raises(ClusterError, match="riscv64"):
        runtime.find(print)


def test_lock_is_part_of_the_packages_digest():
    assert runtime_lock.FILE in dict(package._own_files()).values()


def test_new_pin_changes_the_cached_runtime_and_the_images_tag(lock, tmp_path, monkeypatch):
    monkeypatch.setenv(image.BASE_IMAGE, "mine:1")
    cached, tag = runtime.digest(), image._digest(tmp_path)
    lock.write_text(f"{'0' * 64}  {PATH}\n")
    assert runtime.digest() != cached
    assert image._digest(tmp_path) != tag
