"""Installs a release's code, or today's, in a test's private copy of the project."""

import shlex
import shutil
import subprocess
import sys

from deploy.local.tools.wheels import pip_install
from deploy.packages import lock_file_entries
from deploy.state import PROJECT

PACKAGES = ("coordinator", "deploy", "loadtest", "node", "proto/kessai_client", "proto/kessai_wire")
# A node queues connections only with the grpcio of its release, so each release brings its own.
GRPC_MODULES = ("grpc", "grpc_health", "grpc_reflection", "grpc_status")


def install(checkout, source):
    """Replace the checkout's code. Running processes keep what they have loaded."""
    shutil.copy(source / "kessai.py", checkout.root)
    for package in PACKAGES:
        # At the top level, the stubs hide those of the virtual environment, also from the servers.
        # A client there would make the copy an installation, whose state is in the home directory.
        target = checkout.root / package.replace("proto/kessai_wire", "kessai_wire")
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(source / package, target)
    for module in GRPC_MODULES:
        (checkout.root / module).unlink(missing_ok=True)
        if source != PROJECT:
            (checkout.root / module).symlink_to(source / "libraries" / module)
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
    pinned = [
        entry
        for name, entry in lock_file_entries(release)
        if name.startswith("grpcio") and name != "grpcio-tools"
    ]
    pip_install("\n".join(pinned), release / "libraries", "--only-binary=:all:")
    install(checkout, release)
    return release
