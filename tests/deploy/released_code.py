"""Installs a release's code, or today's, in a test's private copy of the project."""

import shlex
import shutil
import subprocess
import sys

from deploy.local.tools.wheels import pip_install
from deploy.packages import lock_file_entries
from deploy.state import PROJECT

PACKAGES = ("coordinator", "deploy", "loadtest", "node", "proto/kessai_client", "proto/kessai_wire")


def install(checkout, source):
    """Replace the checkout's code. Running processes keep what they have loaded."""
    shutil.copy(source / "kessai.py", checkout.root)
    for package in PACKAGES:
        # At the top level, the stubs hide those of the virtual environment, also from the servers.
        # A client there would make the copy an installation, whose state is in the home directory.
        target = checkout.root / package.replace("proto/kessai_wire", "kessai_wire")
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(source / package, target)
    for path in checkout.root.iterdir():
        if path.is_symlink() and path.readlink().parent.name == "libraries":
            path.unlink()
    if source != PROJECT:
        for module in (source / "libraries").iterdir():
            if module.name != "bin" and module.suffix != ".dist-info":
                (checkout.root / module.name).symlink_to(module)
    checkout.write_launcher(f"PYTHONPATH={shlex.quote(str(checkout.root / 'proto'))}")


def install_release(checkout, commit):
    """Replace the checkout's code with a release's, and return the folder of that release.

    It needs the repository's history.
    """
    release = checkout.root / commit
    release.mkdir()
    archive = subprocess.check_output(["git", "archive", commit], cwd=PROJECT)
    subprocess.run(["tar", "x"], input=archive, cwd=release, check=True)
    subprocess.run([sys.executable, "proto/build_hook.py"], cwd=release, check=True)
    # A node queues connections only with the grpcio of its release, so each release brings its own.
    # It also brings the libraries that Kessai has dropped since.
    locked_today = dict(lock_file_entries())
    pinned = [
        entry
        for name, entry in lock_file_entries(release)
        if name not in locked_today or (name.startswith("grpcio") and name != "grpcio-tools")
    ]
    pip_install("\n".join(pinned), release / "libraries", "--only-binary=:all:")
    install(checkout, release)
    return release
