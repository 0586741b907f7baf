"""Chooses the language of terminal output: `--lang`, `KESSAI_LANG`, then the locale."""

import os
from typing import Final

import click

_KEY: Final = "kessai.language"
_VARIABLES: Final = ("KESSAI_LANG", "LC_ALL", "LC_MESSAGES", "LANG")


def is_japanese() -> bool:
    """Whether the running command prints Japanese where a translation exists."""
    context = click.get_current_context(silent=True)
    chosen = context.meta.get(_KEY) if context else None
    return (
        _language_code(chosen or next(filter(None, map(os.environ.get, _VARIABLES)), "en")) == "ja"
    )


def tr(english: str, japanese: str) -> str:
    """Returns the Japanese text if it exists and Japanese is selected, else the English text."""
    return japanese if japanese and is_japanese() else english


def _language_code(locale: str) -> str:
    """Extracts the language code from a locale name, such as `ja` from `ja_JP.UTF-8`."""
    return locale.strip().lower().replace("-", "_").partition("_")[0].partition(".")[0]


def _store_language_option(context: click.Context, _: click.Parameter, value: str | None) -> None:
    """Validates the language option (en or ja), and saves it in the click context."""
    if value is not None:
        if _language_code(value) not in ("en", "ja"):
            raise click.BadParameter(f"expected en or ja, not {value!r}")
        context.meta[_KEY] = value


language_option: Final = click.option(
    "--lang",
    metavar="[en|ja]",
    is_eager=True,
    expose_value=False,
    callback=_store_language_option,
    help="Output language. Default: from the locale.",
)
