"""The list of everything that Kessai downloads, and `kessai up --download-only`, which fetches it.

The table in docs/environment.md is generated from `DOWNLOADS`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import click

from coordinator.runtime.installation import install_advice
from deploy import packages
from deploy.cli import extras
from deploy.cli.json_output import print_result, progress_printer
from deploy.clusters import ClusterError
from deploy.hosts import package
from deploy.local import etcd
from deploy.local.docker import engine, image
from deploy.local.postgres import patroni, programs
from deploy.local.tools import faketime, nft, runtime, spin

Report = Callable[[str], None]

_APT: Final = "apt mirror"
_APT_OR_LATER: Final = "apt mirror, also from a later suite"


@dataclass(frozen=True, slots=True, kw_only=True)
class Download:
    """Something that Kessai downloads on first use.

    `fetch` downloads it unless it is present, and returns where it is. It raises `ClusterError`.
    """

    name: str
    content: str
    needed_for: str
    source: str
    fetch: Callable[[Report], object]
    is_default: bool = True


def _fetch_extras(report: Report) -> str:
    """Install every extra, or say how to if the environment is the user's own."""
    if packages.is_managed():
        try:
            packages.install(list(extras.MODULES))
        except packages.InstallError as problem:
            raise ClusterError(str(problem)) from problem
    missing = [extra for extra in extras.MODULES if extras.missing_modules(extra)]
    for extra in missing:
        report(f"the extra {extra} is not installed. If you need it, {install_advice(extra)}")
    return f"installed, except {', '.join(missing)}" if missing else "installed"


def _fetch_etcd_tools(report: Report) -> str:
    """Fetch etcdctl and etcdutl."""
    paths = [etcd.admin_tool(name).find(report=report) for name in ("etcdctl", "etcdutl")]
    return ", ".join(map(str, paths))


def _fetch_containers(report: Report) -> str:
    """Fetch Docker and Compose if they are missing, and build the image."""
    with engine.running(report) as running:
        engine.compose_command(report)
        return image.build(running.client, report)


DOWNLOADS: Final = (
    Download(
        name="python",
        content="Kessai's libraries and extras, in `requirements.lock`. "
        "Also `python3-pip-whl`, if Python has no `ensurepip`",
        needed_for="a checkout",
        source="pip's index; apt mirror",
        fetch=_fetch_extras,
    ),
    Download(
        name="etcd",
        content="`etcd-server`",
        needed_for="every cluster",
        source=_APT_OR_LATER,
        fetch=lambda report: etcd.update(report=report),
    ),
    Download(
        name="etcd-tools",
        content="`etcd-client`, `etcd-server`",
        needed_for="`etcdctl`, `etcdutl`, and recovery from the loss of etcd",
        source=_APT_OR_LATER,
        fetch=_fetch_etcd_tools,
    ),
    Download(
        name="nft",
        content="`nftables` and its missing libraries",
        needed_for="network faults, `demo --compare`",
        source=_APT,
        fetch=lambda report: nft.find(report=report),
    ),
    Download(
        name="faketime",
        content="`libfaketime`",
        needed_for="clock faults",
        source=_APT,
        fetch=lambda report: faketime.find(report=report),
    ),
    Download(
        name="postgres",
        content="`postgresql` and its missing libraries",
        needed_for="local PostgreSQL clusters",
        source=_APT,
        fetch=lambda report: programs.find(report).folder,
    ),
    Download(
        name="patroni",
        content="the libraries in `patroni.lock`",
        needed_for="local PostgreSQL clusters",
        source="pip's index",
        fetch=patroni.find,
    ),
    Download(
        name="spin",
        content="`spin`",
        needed_for="`model`",
        source=_APT,
        fetch=lambda report: spin.find(report=report),
    ),
    Download(
        name="runtime",
        content="Python and its C libraries, in `runtime.lock`",
        needed_for="`bundle`, `compose`, `--on docker`",
        source="conda-forge",
        fetch=runtime.find,
    ),
    Download(
        name="bundle",
        content="the locked libraries for hosts, and `runtime`",
        needed_for="`bundle`",
        source="pip's index; conda-forge",
        fetch=package.libraries,
    ),
    Download(
        name="containers",
        content="`docker.io`, `containerd`, `runc`, `docker-compose` "
        "(Ubuntu: `docker-compose-v2`), `mmdebstrap`, "
        "a base system, the locked libraries, and `runtime`",
        needed_for="`docker`, `--on docker`",
        source=f"{_APT_OR_LATER}; pip's index; conda-forge; "
        "for the base system, mmdebstrap's default mirror or the registry of `KESSAI_BASE_IMAGE`",
        fetch=_fetch_containers,
        is_default=False,  # building the image needs root or a Docker engine
    ),
)


def select(names: str) -> list[Download]:
    """Return the downloads in a comma-separated list of names, `default` and `all`."""
    wanted = {name.strip() for name in names.split(",")}
    choices = ["default", "all", *(download.name for download in DOWNLOADS)]
    if unknown := sorted(wanted.difference(choices)):
        raise click.BadParameter(
            f"there is no download {unknown[0]!r}: choose from {', '.join(choices)}",
            param_hint="--download-only",
        )
    if "default" in wanted:
        wanted.update(download.name for download in DOWNLOADS if download.is_default)
    return [download for download in DOWNLOADS if wanted & {download.name, "all"}]


def fetch(names: str, as_json: bool) -> None:
    """Fetch the named downloads, even if one fails, and print where each is."""
    report = progress_printer(as_json)
    found: dict[str, str] = {}
    failures = []
    for download in select(names):
        try:
            found[download.name] = str(download.fetch(report))
        except (ClusterError, OSError) as problem:
            failures.append(f"  {download.name}: {problem}")
    if failures:
        ready = f"Ready: {', '.join(found) or 'nothing'}"
        raise click.ClickException("\n".join(["some downloads are missing:", *failures, ready]))
    lines = [f"  {name:<11} {place}" for name, place in found.items()]
    print_result(as_json, {"downloads": found}, "Ready for use without a network:", *lines)
