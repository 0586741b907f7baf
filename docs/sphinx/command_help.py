"""Prints the help of every command as Markdown, for the website's command reference.

It runs in Kessai's environment, because Sphinx's own cannot import the commands.
"""

from collections.abc import Iterator
from typing import Final

import click

from deploy.state import PROJECT
from kessai import main

WIDTH: Final = 80  # wider text scrolls sideways in the theme


def sections(group: click.Group, parent: click.Context, level: int) -> Iterator[str]:
    """Yield a section for each visible command of `group`, and for those below it."""
    for name, command in sorted(group.commands.items()):
        if command.hidden:
            continue
        context = click.Context(command, parent, info_name=name, **command.context_settings)
        # A published page must not name the checkout that built it.
        text = command.get_help(context).replace(f"{PROJECT}/", "")
        yield f"{'#' * level} {context.command_path}\n\n```text\n{text}\n```\n"
        if isinstance(command, click.Group):
            yield from sections(command, context, level + 1)


if __name__ == "__main__":
    root = click.Context(main, info_name="kessai", terminal_width=WIDTH, **main.context_settings)
    print(*sections(main, root, level=2), sep="\n")
