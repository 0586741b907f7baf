"""`kessai verify RUN --system FILE`: prints the result of a later listing."""

from __future__ import annotations

import shlex
import time
from pathlib import Path

import click
import msgspec
from rich.text import Text

from deploy.cli.errors import CannotRunError, Interrupted
from deploy.cli.json_output import print_json, progress_printer
from deploy.cli.terminal import plain_console
from deploy.inputs.tables.summary import count_of
from deploy.inputs.values import InputError
from deploy.signals import interrupt_on_signals
from deploy.state import COMMAND, STATE
from loadtest.checkers import Harm, Verdict, count_harm
from loadtest.cli.output import COLOURS, print_finding_with_problems
from loadtest.cli.verdict_status import EXIT_CODES
from loadtest.evidence.bundle import EvidenceError
from loadtest.evidence.losses import WRONG_PAYMENTS
from loadtest.evidence.ruling import Ruling
from loadtest.load.verdict import Check, display
from loadtest.reports.junit import load_junit_xml
from loadtest.runs.own_system.handle import OwnSystem
from loadtest.runs.own_system.later_listing import LaterListing, list_later
from loadtest.verdicts.checks import check_finding
from loadtest.verdicts.loss_text import describe_losses
from loadtest.verdicts.text import FOLLOW_UP_HARMS, count_follow_up_harms

LISTINGS = STATE / "listings"


def unfinished_junit_xml(_: click.Context) -> str:
    """Return what the JUnit file holds until there is a result."""
    check = Check(Ruling.INCONCLUSIVE, "verify: did not start or finish; see its output")
    return load_junit_xml([check], name="verify")


def verify_system(run: Path, path: Path, junit: Path | None, *, as_json: bool) -> int:
    """List a run's charges in the system of the file `path`, and return the exit status."""
    began_s = time.monotonic()
    command = shlex.join([COMMAND, "verify", run.resolve().name, "--system", str(path)])
    try:
        with interrupt_on_signals():
            system = OwnSystem.load(path)
            result, folder = list_later(run, system, LISTINGS, command, progress_printer(as_json))
    except KeyboardInterrupt:
        raise Interrupted("interrupted; nothing was changed") from None
    except (EvidenceError, InputError, OSError) as problem:
        raise CannotRunError(str(problem)) from problem
    conclusion = _conclude(result, may_be_cut=system.ignores_prefix)
    if junit:
        checks = [display(check_finding(each)) for each in result.findings]
        xml = load_junit_xml(checks, conclusion, time.monotonic() - began_s, name="verify")
        junit.write_text(xml, encoding="utf-8")
    if as_json:
        print_json({**msgspec.to_builtins(result), "reason": conclusion, "evidence": str(folder)})
    console = plain_console(stderr=as_json)
    for finding in result.findings:
        if finding.verdict is not Verdict.PASS:
            print_finding_with_problems(console, finding)
    if result.losses:
        console.print(Text(f"\nEvery wrong payment: {folder / WRONG_PAYMENTS}\n"), soft_wrap=True)
    console.print(
        Text(result.ruling.upper(), f"bold {COLOURS[result.ruling]}"),
        Text(f" {conclusion}  evidence: {folder}"),
        soft_wrap=True,
    )
    return EXIT_CODES[result.ruling]


def _conclude(result: LaterListing, *, may_be_cut: bool) -> str:
    """State a later listing's result in a few sentences."""
    system, run, findings = result.system, result.run, result.findings
    if result.has_found_nothing:
        return f"{system} has none of the payments of {run}. Is it the wrong system?"
    if result.ruling is Ruling.INCONCLUSIVE:
        unknown = next(each for each in findings if each.verdict is Verdict.UNKNOWN)
        return f"No verdict on {run}: {'; '.join((*unknown.notes, *unknown.problems)[:1])}."
    if result.ruling is Ruling.PASS:
        payments = count_of(max(each.looked_at for each in findings), "payment")
        sentences = [f"{system} has the right charge for each of the {payments} of {run}."]
    else:
        counts = [
            count_of(count_harm(findings, Harm.LOST) or 0, "lost payment"),
            count_of(count_harm(findings, Harm.DUPLICATE) or 0, "duplicate charge"),
        ]
        harms = count_follow_up_harms(findings).items()
        counts += [f"{count:,} {FOLLOW_UP_HARMS[harm].en}" for harm, count in harms if count]
        sentences = [f"For {run}, {system} has {', '.join(counts)}."]
        sentences += (each.en for each in describe_losses(result.losses))
    if result.wrong_in_run or (result.wrong_in_run == 0 and result.ruling is Ruling.FAIL):
        sentences.append(f"The run itself found {result.wrong_in_run or 'none'} wrong.")
    if may_be_cut and any(loss.is_short for loss in result.losses):
        sentences.append("`charges` ignores its prefix, so check that it reads every page.")
    return " ".join(sentences)
