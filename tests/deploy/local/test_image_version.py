"""The programs in the Docker image know their release."""

from coordinator.runtime import installation
from deploy.local.docker import image


def test_build_context_has_the_release_beside_the_code(tmp_path, monkeypatch):
    monkeypatch.setattr(image.wheels, "install", lambda *_: None)
    monkeypatch.setattr(image.runtime, "compile_bytecode", lambda *_: None)
    monkeypatch.setattr(image.runtime, "copy", lambda *_: None)
    monkeypatch.setattr(image, "build_version", lambda: "9.8.7")
    (tmp_path / "etcd").touch()
    image._populate_build_context(tmp_path, tmp_path / "runtime", tmp_path / "etcd")
    (module,) = tmp_path.rglob("installation.py")
    monkeypatch.setattr(installation, "_ROOT", module.parents[2])
    assert installation.build_version() == "9.8.7"
