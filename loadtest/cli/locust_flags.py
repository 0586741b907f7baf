"""Answers Locust's options on `kessai load` with the option that does their job."""

from difflib import get_close_matches
from typing import Final

import click

from loadtest.cli.verdict_status import JunitCommand

_ADVICE: Final = {
    ("--users", "-u"): "Use --terminals for their number, and --rate for the requests per second.",
    ("--run-time",): "Use --duration.",
    ("--locustfile",): "Use -f.",
    ("--headless",): "Omit it: there is no web UI without --web.",
    ("--host", "-H"): "Use --topology to name the cluster.",
    ("--spawn-rate", "-r"): "All terminals start at once. For a rising rate, use --profile ramp.",
    ("--tags", "-T"): 'Use --scenario-args "--tags TAG".',
    ("--exclude-tags", "-E"): 'Use --scenario-args "--exclude-tags TAG".',
}
_TYPO_SIMILARITY: Final = 0.8


class LoadCommand(JunitCommand):
    """Explains an option of Locust or of a scenario, for which a similar spelling would mislead."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the arguments, and add advice to the error for an unknown option."""
        try:
            return super().parse_args(ctx, args)
        except click.NoSuchOption as problem:
            name = problem.option_name
            advice = next((text for names, text in _ADVICE.items() if name in names), "")
            if advice:
                typos = []
            elif "scenario" in self.read_known_options(args):
                advice = f'If it is the scenario\'s own, use --scenario-args="{name} ...".'
                similar = problem.possibilities or []
                typos = get_close_matches(name, similar, cutoff=_TYPO_SIMILARITY)
            else:
                raise
            message = click.NoSuchOption(name, possibilities=typos).format_message()
            raise click.UsageError(f"{message} {advice}", ctx) from None
