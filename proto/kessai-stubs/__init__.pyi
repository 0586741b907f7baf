# The types of kessai.py: PEP 561 has no py.typed marker for a single-file module.
import click

from kessai_client import *  # noqa: F403
from kessai_client.system import *  # noqa: F403

main: click.Group
