"""The `--planted` options of `sim` and `drill run`, which forward to `kessai mutants`."""

import functools
from collections.abc import Callable
from typing import Any, Final

import click

_RENAMED_MUTANTS: Final = {"forgets-keys": "replay-applied-twice"}

Callback = Callable[..., None]


def _forward_planted(
    selector: str, forwarded: dict[str, str], *, drills: bool
) -> Callable[[Callback], Callback]:
    """Return a decorator that forwards the deprecated `--planted` option to `kessai mutants`.

    `selector` is the option that names mutants. `forwarded` maps the decorated command's parameters
    to those of `mutants`; its other parameters cannot be combined with `--planted`.
    """

    def decorate(callback: Callback) -> Callback:
        """Wrap a command so that the deprecated `--planted` flag runs `kessai mutants` instead."""

        @click.option("--planted", is_flag=True, hidden=True)
        @click.option(selector, "names", multiple=True, hidden=True)
        @click.option("--write", is_flag=True, hidden=True)
        @functools.wraps(callback)
        def dispatch(planted: bool, names: tuple[str, ...], write: bool, **values: Any) -> None:
            """Run `kessai mutants` if `--planted` was given, and otherwise the command itself."""
            if not planted:
                if names or write:
                    raise click.UsageError(f"{selector} and --write need --planted")
                callback(**values)
                return
            from loadtest.cli.mutants import mutants  # slow to import

            context = click.get_current_context()
            given = {
                name: value
                for name, value in values.items()
                if context.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE
            }
            for parameter in context.command.params:
                if parameter.name in given.keys() - forwarded.keys():
                    hint = parameter.get_error_hint(context)
                    raise click.UsageError(f"--planted cannot be combined with {hint}")
            context.invoke(
                mutants,
                names=tuple(_RENAMED_MUTANTS.get(name, name) for name in names),
                drills=drills,
                write=write,
                **{forwarded[name]: value for name, value in given.items()},
            )

        return dispatch

    return decorate


planted_drills: Final = _forward_planted("--fault", {"seed": "seed"}, drills=True)
planted_simulations: Final = _forward_planted(
    "--bug", {"first": "seed", "seeds": "days", "jobs": "jobs", "as_json": "as_json"}, drills=False
)
