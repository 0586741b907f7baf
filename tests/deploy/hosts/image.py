"""Builds and caches the root file system of the test hosts: a minimal Debian with sshd."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from deploy.local.tools import apt
from deploy.local.tools.tool import TOOLS

PROGRAMS = {
    "ip": "iproute2",
    "mmdebstrap": "mmdebstrap",
    "ssh": "openssh-client",
    "systemd-nspawn": "systemd-container",
}
PACKAGES = (
    "systemd,systemd-sysv,dbus,openssh-server,python3,sudo,nftables,iproute2,tzdata,ca-certificates"
)
SETUP = """
useradd --create-home --no-user-group --password '*' admin
echo 'admin ALL=(ALL) NOPASSWD: ALL' >/etc/sudoers.d/admin
rm /etc/ssh/ssh_host_*
cat >/etc/ssh/sshd_config.d/lab.conf <<END
HostKey /etc/ssh/host_key
AuthorizedKeysFile /etc/ssh/authorized_keys
UsePAM no
END
: >/etc/machine-id
: >/etc/resolv.conf
systemctl mask console-getty.service systemd-logind.service timers.target
"""


def root_image() -> Path:
    """The cached root directory. Installs the programs that a lab needs, if they are missing."""
    assert os.geteuid() == 0, "the test hosts need root"
    suite = apt.release()[1]
    cache = TOOLS / "test-hosts"
    image = cache / hashlib.sha256(f"{suite}{PACKAGES}{SETUP}".encode()).hexdigest()[:12]
    cache.mkdir(mode=0o700, parents=True, exist_ok=True)
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        _install_programs()
        if not image.exists():
            with tempfile.TemporaryDirectory(dir=cache) as work:
                root = Path(work) / "root"
                bootstrap = ["mmdebstrap", "--quiet", "--variant=apt", f"--include={PACKAGES}"]
                mirror = apt.configured_sources(suite)[0].uri
                bootstrap += ["--dpkgopt=force-unsafe-io", suite, root, mirror]
                subprocess.run(["unshare", "--mount", *bootstrap], check=True)
                subprocess.run(["chroot", root, "sh", "-ec", SETUP], check=True)
                root.rename(image)
    return image


def _install_programs() -> None:
    if missing := [package for name, package in PROGRAMS.items() if not shutil.which(name)]:
        apt_get = ["env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-qq"]
        subprocess.run([*apt_get, "update"], check=False)  # an unrelated source may be down
        subprocess.run([*apt_get, "install", "--no-install-recommends", *missing], check=True)
