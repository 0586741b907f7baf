"""Checks the commands of a topology's `[[hosts.services]]`, without running them."""

import copy
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

import click
from click.core import ParameterSource

from deploy.cli import params
from deploy.cli.options import TopologyFile
from deploy.clusters import ClusterError
from deploy.topology import HostService, Topology

_PURE_TYPES: Final = (click.Choice, click.IntRange, click.FloatRange, params.Parsed)
"""The types whose values mean the same on this machine as on a host."""

_PROVIDED: Final = ("topology.toml", "certificates", "etcd")
"""What a service's working directory has besides its `files`."""


def check_service_commands(root: click.Command, topology: Topology) -> None:
    """Raises `ClusterError` for all services whose command the `root` command would reject."""
    problems = []
    for host in topology.hosts:
        for service in host.services:
            try:
                _check_command(root, "kessai", service.command, service)
            except click.UsageError as problem:
                cause = problem.format_message()
                problems.append(f"command of service {service.name} on {host.name}: {cause}")
    if problems:
        raise ClusterError("\n".join(problems))


def _check_command(
    command: click.Command, name: str, words: Sequence[str], service: HostService
) -> None:
    """Validate a host service's command line without running it. Raises `click.UsageError`."""
    settings = dict(command.context_settings)
    if isinstance(command, click.Group):
        settings.update(allow_extra_args=True, allow_interspersed_args=False)
    inert = [_without_effects(each) for each in command.params]
    parser = click.Command(name, settings, params=inert, add_help_option=False)
    context = parser.make_context(name, list(words))
    for path in _input_files(command, context):
        if not _is_provided(path, service):
            raise click.UsageError(
                f"{path} is not in its working directory, which has topology.toml and its `files`"
            )
    if not isinstance(command, click.Group) or (
        command.invoke_without_command and not context.args
    ):
        return
    if not context.args:
        raise click.UsageError(f"`{name}` needs one of {', '.join(command.list_commands(context))}")
    if context.args[0] == "kessai" or " " in context.args[0]:
        raise click.UsageError("expected the arguments after `kessai`, each as its own list item")
    subname, subcommand, rest = command.resolve_command(context, context.args)
    assert subcommand is not None, "click raises for an unknown command"
    _check_command(subcommand, f"{name} {subname}", rest, service)


def _without_effects(parameter: click.Parameter) -> click.Parameter:
    """Returns a copy of a click parameter without its callback, env variable or file checks.

    Parsing the copy therefore has no side effects.
    """
    inert = copy.copy(parameter)
    inert.callback = inert.envvar = None
    inert.required = parameter.required and not parameter.envvar  # its environment may set it
    if not isinstance(parameter.type, _PURE_TYPES) and not parameter.type.is_composite:
        inert.type = click.UNPROCESSED
    return inert


def _input_files(command: click.Command, context: click.Context) -> Iterator[Path]:
    """Yields the paths on a parsed command line that must exist when the command starts."""
    for each in command.params:
        if context.get_parameter_source(each.name) is not ParameterSource.COMMANDLINE:
            continue
        given = context.params.get(each.name)
        for path in map(Path, map(str, given if isinstance(given, tuple) else [given])):
            must_exist = isinstance(each.type, click.Path) and each.type.exists
            if must_exist or (isinstance(each.type, TopologyFile) and path.suffix == ".toml"):
                yield path


def _is_provided(path: Path, service: HostService) -> bool:
    """Whether a path is in the service's working directory, or outside it and so not known here."""
    if path.is_absolute() or not path.parts:
        return True
    return path.parts[0] in ("..", *_PROVIDED, *(Path(each).name for each in service.files))
