"""Options and error handling shared by the `kessai backup` commands."""

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

import click

from coordinator.tls.connections import CERTIFICATE
from coordinator.tls.names import Role
from deploy.backup.keys import Decryptor, parse_recipient
from deploy.backup.repository import Repository
from deploy.backup.target import open_target
from deploy.cli import extras, params
from deploy.cli.options import cli_errors
from deploy.inputs.values import InputError
from deploy.state import STATE
from deploy.topology import Endpoint, Topology
from node.storage import StoreRefused

target_argument: Final = click.argument("target", type=params.TEXT)
credentials_option: Final = click.option(
    "--instance-credentials",
    is_flag=True,
    help="Use the host's IAM role for S3, which may query the instance metadata service.",
)
identity_option: Final = click.option(
    "--identity",
    "-i",
    "identities",
    multiple=True,
    type=click.Path(path_type=Path),
    help="A file with the private key. Repeat it after a change of keys.",
)
timeline_option: Final = click.option(
    "--timeline", type=params.Integer(min=1), help="Use only this timeline of `backup list`."
)
scratch_option: Final = click.option(
    "--scratch",
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    help="Where an unencrypted copy of the ledger is checked. Default: the state directory.",
)


def _parse_recipient_option(text: str) -> str:
    """Parses a backup encryption public key, after checking that the backup extra is installed."""
    extras.require("backup")
    return parse_recipient(text)


RECIPIENT: Final = params.Parsed("public key", _parse_recipient_option)


def open_repository(target: str, instance_credentials: bool) -> Repository:
    """Opens the backup repository at a path or URL. Raises `BackupError`."""
    extras.require("backup")
    return Repository(open_target(target, instance_credentials=instance_credentials))


def node_endpoints(topology: Topology) -> dict[str, Endpoint]:
    """Returns each node's control endpoint, for the backup commands to connect to.

    With the backup certificate, unless there is only the operator's.
    """
    roles = (Role.BACKUP, Role.OPERATOR)
    present = (each for each in roles if Path(topology.certificate(each), CERTIFICATE).exists())
    tls = topology.credentials(next(present, Role.BACKUP))
    return {node.name: Endpoint(node.peers, tls) for node in topology.nodes}


def read_identities(files: Sequence[Path]) -> Decryptor:
    """Loads the backup decryption keys from the `--identity` files. Raises `click.UsageError`."""
    if not files:
        raise click.UsageError("--identity is required: the key file from `kessai backup keygen`")
    try:
        return Decryptor(files)
    except InputError as problem:
        raise click.BadParameter(str(problem), param_hint="--identity") from problem


@contextmanager
def scratch_folder(parent: Path | None) -> Iterator[Path]:
    """Provides a private temporary directory. Failures in the block become one-line errors."""
    parent = parent or STATE / "runs"
    try:
        parent.mkdir(parents=True, exist_ok=True)
        with cli_errors(), tempfile.TemporaryDirectory(prefix="restore-", dir=parent) as folder:
            yield Path(folder).absolute()
    except (StoreRefused, OSError) as problem:
        raise click.ClickException(str(problem)) from problem
