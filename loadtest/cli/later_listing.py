"""`kessai verify RUN --system FILE`: prints the result of a later listing."""

import shlex
import time
from pathlib import Path

import click
import msgspec
from rich.text import Text

from deploy.cli.errors import CannotRunError, Interrupted
from deploy.cli.json_output import print_json, progress_printer
from deploy.cli.terminal import plain_console
from deploy.inputs.values import InputError
from deploy.signals import interrupt_on_signals
from deploy.state import COMMAND, STATE, describe_error
from loadtest.checkers import Verdict
from loadtest.cli.output import COLOURS, print_claims, print_finding_with_problems
from loadtest.cli.verdict_status import EXIT_CODES
from loadtest.evidence.bundle import EvidenceError
from loadtest.evidence.losses import WRONG_PAYMENTS
from loadtest.evidence.ruling import Ruling
from loadtest.own_system.books.later_listing import list_later
from loadtest.reports.junit import describe_scope, load_junit_xml
from loadtest.reports.later_listing import describe_listing
from loadtest.verdicts.checks import check_finding
from loadtest.verdicts.loss_text import describe_loss
from loadtest.verdicts.text import Check, display
lazy from loadtest.own_system.books.jobs import sharing_start_up
lazy from loadtest.own_system.books.system import OwnSystem

LISTINGS = STATE / "listings"


def unfinished_junit_xml(_: click.Context) -> str:
    """Return what the JUnit file holds until there is a result."""
    check = Check(Ruling.INCONCLUSIVE, "verify: did not start or finish; see its output")
    return load_junit_xml([check], name="verify")


def verify_system(run: Path, path: Path, junit: Path | None, *, resend: bool, as_json: bool) -> int:
    """List a run's charges in the system of the file `path`, and return the exit status."""
    began_s = time.monotonic()
    command = shlex.join([COMMAND, "verify", run.resolve().name, "--system", str(path)])
    command += " --resend" if resend else ""
    say = progress_printer(as_json)
    try:
        with interrupt_on_signals(), sharing_start_up():
            system = OwnSystem.load(path)
            result, folder = list_later(run, system, LISTINGS, command, say, resends=resend)
    except KeyboardInterrupt:
        done = "some payments may have been sent again" if resend else "nothing was changed"
        raise Interrupted(f"interrupted; {done}") from None
    except (EvidenceError, InputError, OSError) as problem:
        raise CannotRunError(describe_error(problem)) from problem
    conclusion = describe_listing(result).en
    if junit:
        checks = [display(check_finding(each)) for each in result.findings]
        summary = "\n".join([conclusion, *describe_scope(result.claims, result.warnings)])
        xml = load_junit_xml(checks, summary, time.monotonic() - began_s, name="verify")
        junit.write_text(xml, encoding="utf-8")
    if as_json:
        print_json({**msgspec.to_builtins(result), "reason": conclusion, "evidence": str(folder)})
    console = plain_console(stderr=as_json)
    for finding in result.findings:
        if finding.verdict is not Verdict.PASS:
            print_finding_with_problems(console, finding)
    for loss in result.losses:
        console.print(Text(describe_loss(loss).en), soft_wrap=True)
    print_claims(console, result.claims, result.warnings)
    if result.examples:
        console.print(Text(f"\nEvery wrong payment: {folder / WRONG_PAYMENTS}\n"), soft_wrap=True)
    console.print(
        Text(result.ruling.upper(), f"bold {COLOURS[result.ruling]}"),
        Text(f" {conclusion}  evidence: {folder}"),
        soft_wrap=True,
    )
    return EXIT_CODES[result.ruling]
