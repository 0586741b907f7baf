"""Prometheus, promtool and Alertmanager: the installed ones, or the distribution's packages."""

from pathlib import Path

from deploy.local.tools.tool import Tool


def find(name):
    return Tool(packages=(name,), inside=f"usr/bin/{name}").find()


def alertmanager():
    """The command. Debian's build reads its templates from /usr/share, so a copy that was only
    unpacked runs in a private mount namespace."""
    program = find("prometheus-alertmanager")
    share = program.resolve().parents[1] / "share"
    if share == Path("/usr/share"):
        return [program]
    return [
        "unshare",
        "-rm",
        "sh",
        "-c",
        'mount --bind "$0" /usr/share && exec "$@"',
        share,
        program,
    ]
