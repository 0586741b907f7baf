"""The root click group: lazy subcommands, help in sections, and errors as JSON."""

import json
from collections import UserDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import wraps
from importlib import import_module
from itertools import takewhile
from typing import Any, Final, NamedTuple

import click

from deploy.cli.language import language_option, tr
from deploy.cli.streams import (
    refuse_misread_arguments,
    requiring_output,
    substitute_unencodable,
    survive_write_errors,
)
from deploy.ownership import permission_advice

_FIRST_TITLE: Final = ("Start here", "はじめに")
_EXAMPLES_TITLE: Final = ("Examples", "使用例")
_LISTS_ALL: Final = "kessai.lists_all"

HAS_PRINTED_JSON: Final = "kessai.has_printed_json"
"""The key in a context's `meta` that is set once the command has printed its JSON document."""

IsProduct = Callable[[Mapping[str, Any]], bool]
"""Decides from a command's parameters whether its standard output is its product."""


class Entry(NamedTuple):
    """A subcommand. `module` defines it under its name."""

    name: str
    module: str
    summary: str
    summary_ja: str


class Suggestion(NamedTuple):
    """A command line, without the program's name, and what it does."""

    arguments: str
    purpose: str
    purpose_ja: str = ""


class LazyCommands(UserDict[str, Any]):
    """Commands by name. A module name is replaced by its command on first use."""

    def __init__(self, modules: Mapping[str, str], printers: Mapping[str, IsProduct]) -> None:
        super().__init__(modules)
        self._printers = printers

    def __getitem__(self, name: str) -> Any:
        """Returns the named command, importing its module on first use."""
        if isinstance(module := self.data[name], str):
            self.data[name] = getattr(import_module(module), name.replace("-", "_"))
            _add_language_option(self.data[name])
            _guard_printers(self.data[name], name, self._printers)
        return self.data[name]


class RootGroup(click.Group):
    """Lists commands without importing them. `sections` is keyed by English and Japanese title.

    `--help` lists only the `first_commands`, and `help_all_option` lists every section.
    Both end with the `examples`. `guesses` has the suggestions for commands that do not exist.
    `printers` are the commands that fail if they cannot print.
    """

    def __init__(
        self,
        sections: Mapping[tuple[str, str], Sequence[Entry]],
        first_commands: Sequence[str],
        examples: Sequence[Suggestion],
        guesses: Mapping[str, Sequence[Suggestion]],
        printers: Mapping[str, IsProduct],
        **options: Any,
    ) -> None:
        super().__init__(**options)
        self._sections = sections
        self._examples = examples
        self._guesses = guesses
        by_name = {entry.name: entry for entries in sections.values() for entry in entries}
        self._first_section = {_FIRST_TITLE: [by_name[name] for name in first_commands]}
        modules = {name: entry.module for name, entry in by_name.items()}
        self.commands = LazyCommands(modules, printers)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Prepare the output streams before anything is printed, which may be the help."""
        survive_write_errors()
        substitute_unencodable()
        refuse_misread_arguments(args)
        return super().parse_args(ctx, args)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the commands before the options."""
        self.format_commands(ctx, formatter)
        click.Command.format_options(self, ctx, formatter)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Lists the commands in the help text by section, in the chosen language."""
        width = max(map(len, self.commands))
        lists_all = ctx.meta.get(_LISTS_ALL)
        for title, entries in (self._sections if lists_all else self._first_section).items():
            with formatter.section(tr(*title)):
                formatter.write_dl(
                    [
                        (entry.name.ljust(width), tr(entry.summary, entry.summary_ja))
                        for entry in entries
                    ]
                )
        with formatter.section(tr(*_EXAMPLES_TITLE)):
            formatter.write_dl(
                [(each.arguments, tr(each.purpose, each.purpose_ja)) for each in self._examples]
            )
        if not lists_all:
            label = tr("To list all commands", "全コマンドの一覧")
            formatter.write_paragraph()
            formatter.write_text(f"{label}: {ctx.command_path} --help-all")

    def invoke(self, ctx: click.Context) -> Any:
        """Runs the command, and also prints a failure as JSON if `--json` was given."""
        # From the raw arguments, because the error may be that they cannot be parsed.
        as_json = "--json" in takewhile(lambda argument: argument != "--", ctx.args)
        try:
            with _explaining_permissions(), _suggesting(self._guesses, ctx.command_path):
                return super().invoke(ctx)
        except click.ClickException as problem:
            if as_json:
                _print_json_error(ctx, problem.format_message(), problem.exit_code)
            raise
        except (click.Abort, KeyboardInterrupt) as abort:
            if as_json:
                _print_json_error(ctx, f"aborted\n{abort}".rstrip(), 1)
            raise
        except Exception as problem:
            if as_json and not isinstance(problem, click.exceptions.Exit | BrokenPipeError):
                _print_json_error(ctx, f"{type(problem).__name__}: {problem}", 1)
            raise


@contextmanager
def _suggesting(guesses: Mapping[str, Sequence[Suggestion]], program: str) -> Iterator[None]:
    """Answer a known wrong guess with the commands for its job, instead of a similar spelling."""
    try:
        yield
    except click.NoSuchCommand as problem:
        group = problem.ctx.command_path.removeprefix(program) if problem.ctx else ""
        suggestions = guesses.get(f"{group} {problem.command_name}".strip().lower())
        if not (suggestions or problem.possibilities):
            suggestions = guesses.get(f"{group} *".strip())
        if not suggestions:
            raise
        lines = [f"To {each.purpose}: {program} {each.arguments}" for each in suggestions]
        raise click.UsageError("\n".join([problem.message, *lines]), problem.ctx) from None


@contextmanager
def _explaining_permissions() -> Iterator[None]:
    """Add the remedy to an error that root's files in the state directory have caused."""
    try:
        yield
    except click.ClickException as problem:
        if advice := permission_advice(problem):
            problem.message += f"\n{advice}"  # type: ignore[misc]  # keeps its exit status
        raise
    except PermissionError as problem:
        if advice := permission_advice(problem):
            raise click.ClickException(f"{problem}\n{advice}") from problem
        raise


def _print_full_help(context: click.Context, _: click.Parameter, is_given: bool) -> None:
    """Prints the help with every command, and exits."""
    if is_given and not context.resilient_parsing:
        context.meta[_LISTS_ALL] = True
        click.echo(context.get_help())
        context.exit()


help_all_option: Final = click.option(
    "--help-all",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_full_help,
    help="List all commands and exit.",
)


def _print_json_error(context: click.Context, message: str, exit_code: int) -> None:
    """Print a failed command's message and exit code as JSON, unless it has printed a result."""
    if not context.meta.get(HAS_PRINTED_JSON):
        click.echo(json.dumps({"error": {"message": message, "exit_code": exit_code}}))


def _add_language_option(command: click.Command) -> None:
    """Adds the language option to a command, or to each subcommand of a group."""
    if isinstance(command, click.Group):
        for child in command.commands.values():
            _add_language_option(child)
        if command.invoke_without_command:
            language_option(command)
    elif not command.context_settings.get("ignore_unknown_options"):  # wraps another program
        language_option(command)


def _guard_printers(command: click.Command, path: str, printers: Mapping[str, IsProduct]) -> None:
    """Make a command, or each subcommand of a group, fail on lost output if it is a printer."""
    if isinstance(command, click.Group):
        for name, child in command.commands.items():
            _guard_printers(child, f"{path} {name}", printers)
    callback = command.callback
    if callback is None or path not in printers:
        return

    @wraps(callback)
    def guarded(**params: Any) -> Any:
        """Run the command."""
        with requiring_output() if printers[path](params) else nullcontext():
            return callback(**params)

    command.callback = guarded
