# Installed as kessai-stubs: PEP 561 has no py.typed marker for a single-file module.
import click

from kessai_client.api import *  # noqa: F403

main: click.Group
