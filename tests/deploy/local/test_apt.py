"""Downloads with the real apt, from a signed mirror on loopback."""

import hashlib
import http.server
import shutil
import socket
import subprocess
import tempfile
import threading
from functools import partial
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from deploy.download_policy import without_credentials
from deploy.local.tools import apt
from deploy.local.tools.apt_sources import Source
from deploy.local.tools.tool import Tool, ToolMissing, version_of

PASSWORD = "made-up-token"
EXAMPLE = Tool(packages=("example",), inside="usr/bin/example", dependencies="lib.*")


def output(*command, text=""):
    return subprocess.check_output(command, input=text, text=True)


def build_package(root, name, depends):
    """Build a package with one script of its name, and return its entry for the index."""
    control = f"Package: {name}\nVersion: 1\nArchitecture: all\nMaintainer: Kessai\n"
    control += f"{depends}Description: example\n"
    for folder in ("DEBIAN", "usr/bin"):
        (root / name / folder).mkdir(parents=True, mode=0o755)
    (root / name / "DEBIAN/control").write_text(control)
    (root / name / "usr/bin" / name).write_text("#!/bin/sh\n")
    (root / name / "usr/bin" / name).chmod(0o755)
    output("dpkg-deb", "-Znone", "--build", root / name, root / f"{name}.deb")
    data = (root / f"{name}.deb").read_bytes()
    digest = hashlib.sha256(data).hexdigest()
    return f"{control}Filename: {name}.deb\nSize: {len(data)}\nSHA256: {digest}\n\n"


@pytest.fixture(scope="module")
def archive():
    """A mirror that has only the suite trixie, and its public key in `key.asc`."""
    check = partial(version_of, argument="version")
    sop = Tool(packages=("sqop",), inside="usr/bin/sqop", check=check).find()  # needs no agent
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder)
        index = build_package(root, "example", "Depends: libexample\n")
        index += build_package(root, "libexample", "")
        architecture = output("dpkg", "--print-architecture").strip()
        suite, name = root / "dists/trixie", f"main/binary-{architecture}/Packages"
        (suite / name).parent.mkdir(parents=True)
        (suite / name).write_text(index)
        (suite / "Release").write_text(
            f"Codename: trixie\nComponents: main\nArchitectures: {architecture}\n"
            "Date: Mon, 01 Jan 2024 00:00:00 UTC\n"
            f"SHA256:\n {hashlib.sha256(index.encode()).hexdigest()} {len(index)} {name}\n"
        )
        (root / "secret").write_text(output(sop, "generate-key", "Example mirror"))
        (root / "key.asc").write_text(
            output(sop, "extract-cert", text=(root / "secret").read_text())
        )
        signature = output(sop, "sign", root / "secret", text=(suite / "Release").read_text())
        (suite / "Release.gpg").write_text(signature)
        yield root


@pytest.fixture
def mirror(archive):
    """Serve the archive. The server has its `url`, with a password, and a list of `requests`."""

    class Handler(http.server.SimpleHTTPRequestHandler):
        def log_message(self, *_):
            server.requests.append(self.path)

    handler = partial(Handler, directory=archive)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        server.requests = []
        server.url = f"http://ci:{PASSWORD}@127.0.0.1:{server.server_port}/"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def etc(tmp_path, monkeypatch):
    """The empty `sources.list.d` of a Debian 12 that has none of this machine's apt settings."""
    for name in ("apt.conf.d", "sources.list.d", "trusted.gpg.d"):
        (tmp_path / "etc" / name).mkdir(parents=True)
    (tmp_path / "apt.conf").write_text(
        f'Dir::Etc "{tmp_path}/etc"; Dir::State "{tmp_path}"; Dir::Cache "{tmp_path}";\n'
        'Acquire::http::Proxy::127.0.0.1 "DIRECT"; Acquire::Retries::Delay "false";\n'
        f'APT::Update::Pre-Invoke {{"touch {tmp_path}/hook-ran";}};\n'
        f'APT::Update::Post-Invoke {{"touch {tmp_path}/hook-ran";}};\n'
    )
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))
    monkeypatch.setattr(apt, "release", lambda: ("debian", "bookworm"))
    return tmp_path / "etc/sources.list.d"


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("key_place", ["option", "inline", "trusted.gpg.d"])
def test_tool_and_its_library_come_from_a_mirror_with_its_own_key(
    key_place, archive, mirror, etc, tmp_path
):
    key = archive / "key.asc"
    if key_place == "option":
        (etc / "a.list").write_text(f"#\n\ndeb [ signed-by={key} ] {mirror.url} bookworm main\n")
    elif key_place == "inline":
        block = "".join(f" {line or '.'}\n" for line in key.read_text().splitlines())
        entry = f"Types: deb\nURIs: {mirror.url}\nComponents: main\n"
        (etc / "a.sources").write_text(
            f"# comment\n\n{entry}Suites: other\nEnabled: no\n\n\n"
            f"{entry}Signed-By:\n{block}# comment\nSuites: bookworm\n bookworm-updates"
        )
    else:
        shutil.copy(key, etc.with_name(key_place))
        (etc / "a.list").write_text(f"deb {mirror.url} bookworm main\n")
    (etc.with_name("apt.conf.d") / "pin").write_text('APT::Default-Release "bookworm";\n')
    progress = []
    found = EXAMPLE.find(tmp_path / "tools", progress.append)
    assert found.with_name("libexample").exists()
    assert f"127.0.0.1:{mirror.server_port}" in str(progress)
    assert PASSWORD not in str(progress)
    assert not (tmp_path / "hook-ran").exists()


@pytest.mark.soak(ci=True)
def test_mirror_with_an_unknown_key_is_refused_with_the_reason(mirror, etc, tmp_path):
    (etc / "a.list").write_text(f"deb {mirror.url} bookworm main\n")
    with pytest.raises(ToolMissing, match=r"404.*trixie: .*is not signed") as failure:
        EXAMPLE.find(tmp_path / "tools")
    assert PASSWORD not in str(failure.value)
    assert not any(path.endswith(".deb") for path in mirror.requests)


@pytest.mark.parametrize(("is_silent", "reason"), [(False, "refused"), (True, "did not finish")])
def test_unreachable_mirror_is_asked_for_one_suite_only(is_silent, reason, etc, tmp_path):
    progress = []
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        if is_silent:
            port.listen()
        url = f"http://ci:{PASSWORD}@127.0.0.1:{port.getsockname()[1]}/"
        (etc / "a.list").write_text(f"deb {url} bookworm main\n")
        with pytest.raises(apt.AptFailed, match=reason) as failure:
            next(apt.offers("example", tmp_path, progress.append, (), 0.2 if is_silent else 60))
    assert len(progress) == 1
    assert PASSWORD not in str(failure.value)


@pytest.mark.soak(ci=True)
def test_offline_setting_sends_no_request_and_accepts_an_earlier_download(
    mirror, etc, tmp_path, monkeypatch
):
    (etc / "a.list").write_text(f"deb [trusted=yes] {mirror.url} bookworm main\n")
    monkeypatch.setenv("KESSAI_OFFLINE", "true")
    with pytest.raises(ToolMissing, match="KESSAI_OFFLINE"):
        EXAMPLE.find(tmp_path / "tools")
    with pytest.raises(apt.AptFailed, match="KESSAI_OFFLINE"):
        apt.fetch(["example"], tmp_path / "root", print)
    assert mirror.requests == []
    monkeypatch.setenv("KESSAI_OFFLINE", "0")
    found = EXAMPLE.find(tmp_path / "tools")
    monkeypatch.setenv("KESSAI_OFFLINE", "1")
    assert EXAMPLE.find(tmp_path / "tools") == found


def test_program_that_cannot_run_is_reported_with_its_own_error():
    with pytest.raises(ToolMissing, match=r"libedit\.so\.2"):
        version_of("sh", "-c", "echo libedit.so.$((1 + 1)) >&2; exit 127")


@settings(max_examples=30, derandomize=True, deadline=None)
@given(st.lists(st.sampled_from(["\n", "\n\n", "\n# note\n", "\n#\n\n"]), min_size=1, max_size=4))
def test_source_has_the_options_of_its_own_stanza(gaps):
    with tempfile.NamedTemporaryFile("w", suffix=".sources") as file:
        for number, gap in enumerate(gaps, 1):
            file.write(f"{gap}Types: deb\nSigned-By: /{number}\nsuites: a\n b\n")
        file.flush()
        for number in range(1, len(gaps) + 1):
            assert Source.read("", f"{file.name}:{number}").options == f"Signed-By: /{number}\n"


@settings(derandomize=True)
@given(
    st.sampled_from(
        ["http://ci:{}@mirror/a", "https://{}@mirror", "proxy 'ci:{}@mirror'", "//mirror/a?key={}"]
    ),
    st.text("XYZ@/:%?#=", min_size=1),
)
def test_credential_in_a_url_is_masked_and_the_host_is_kept(template, secret):
    masked = without_credentials(f"E: {template.format('X' + secret)} failed")
    assert set(masked).isdisjoint("XYZ")
    assert masked.startswith("E: ")
    assert masked.endswith(" failed")
    assert "mirror" in masked or "key=" in template


def test_message_without_a_credential_is_unchanged():
    text = "E: http://127.0.0.1:80/ file:///a/b: (111: refused), key of <ops@example.com>. Why?"
    assert without_credentials(text) == text


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize("is_garbled", [False, True])
def test_token_in_a_mirror_s_path_is_masked(is_garbled, archive, mirror, etc, tmp_path):
    token = f"path-token-{is_garbled}"
    if is_garbled:  # apt then names its own copy of the file, whose name holds the path
        (suite := archive / token / "dists/bookworm").mkdir(parents=True)
        (suite / "InRelease").write_text("-----BEGIN PGP SIGNED MESSAGE-----\n")
    (etc / "a.list").write_text(f"deb {mirror.url}{token} bookworm main\n")
    progress = []
    with pytest.raises(ToolMissing, match=f"127.0.0.1:{mirror.server_port}") as failure:
        EXAMPLE.find(tmp_path / "tools", progress.append)
    assert any(token in path for path in mirror.requests)
    assert token not in f"{progress} {failure.value}"
