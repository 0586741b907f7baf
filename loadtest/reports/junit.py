"""JUnit XML: one test case per run of a drill and situation in it, or per check of a load test."""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final
from xml.etree.ElementTree import Element, SubElement, indent, tostring

import msgspec

from loadtest.checkers import Finding
from loadtest.drills.verdict.rows import Row, name_harms
from loadtest.evidence.errors import ErrorCount
from loadtest.evidence.losses import Loss
from loadtest.evidence.ruling import Ruling
from loadtest.evidence.situations import Situation
from loadtest.reports.conclusion import describe_error
from loadtest.verdicts.claims import Claim, describe_claims
from loadtest.verdicts.loss_text import describe_loss
from loadtest.verdicts.situation_text import LESSONS
from loadtest.verdicts.situations import SituationResult
from loadtest.verdicts.text import Check

Document = Mapping[str, Any]

_ILLEGAL_IN_XML: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")


def junit_xml(drills: Sequence[Document]) -> str:
    """Format drill results as JUnit XML, with an `error` for a drill that has no verdict.

    It is not `skipped`, which CI treats as green.
    """
    root = Element("testsuites", name="kessai")
    for drill in drills:
        name = drill["drill"]
        suite = SubElement(root, "testsuite", name=name, time=f"{drill.get('elapsed_s', 0):.3f}")
        if "error" in drill:
            case = SubElement(suite, "testcase", classname="drills", name=name, time="0")
            _add_problem(case, "not-run", [drill["error"]["message"]])
        runs = drill.get("runs", ())
        for number, run in enumerate(runs, 1):
            title = f"{name} (run {number})" if len(runs) > 1 else name
            mean_s = f"{drill['elapsed_s'] / len(runs):.3f}"
            case = SubElement(suite, "testcase", classname="drills", name=title, time=mean_s)
            if run["ruling"] != "pass":
                _add_problem(case, run["ruling"], list(_failure_reasons(run)) or [run["ruling"]])
            metrics = [f"{row.label}: {row.value}" for row in _list_rows(run)]
            errors = msgspec.convert(run.get("errors", ()), tuple[ErrorCount, ...])
            metrics += (describe_error(error).en for error in errors)
            claims = msgspec.convert(run.get("claims", ()), tuple[Claim, ...])
            metrics += describe_scope(claims, run.get("warnings", ()))
            output = SubElement(case, "system-out")
            output.text = "\n".join([*metrics, f"evidence: {run['evidence']}"])
            results = list(filter(None, (run.get("ordinary"), *run.get("situations", ()))))
            for result in msgspec.convert(results, tuple[SituationResult, ...]):
                _add_situation(suite, title, result)
            for situation in run.get("course", {}).get("skipped", ()):
                skipped = LESSONS[Situation(situation)].title.en
                case = SubElement(suite, "testcase", classname=title, name=skipped, time="0")
                SubElement(case, "skipped", message=f"{situation} was left out of the drill")
    return _serialise(root)


def load_junit_xml(
    checks: Sequence[Check],
    summary: str = "",
    elapsed_s: float = 0.0,
    *,
    cluster: str = "",
    name: str = "load",
) -> str:
    """Format a load test's checks as JUnit XML, with an `error` for an inconclusive one.

    `cluster` describes the health of the tested cluster, and becomes a property of the suite.
    """
    root = Element("testsuites", name="kessai")
    suite = SubElement(root, "testsuite", name=name, time=f"{elapsed_s:.3f}")
    if cluster:
        SubElement(SubElement(suite, "properties"), "property", name="cluster", value=cluster)
    for check in checks:
        case = SubElement(suite, "testcase", classname=name, name=check.name, time="0")
        if check.ruling is not Ruling.PASS:
            _add_problem(case, check.ruling, [check.text])
        SubElement(case, "system-out").text = check.text
    SubElement(suite, "system-out").text = summary
    return _serialise(root)


def describe_scope(claims: Sequence[Claim], warnings: Sequence[str]) -> list[str]:
    """Return the lines of a test's output that say what it has checked, and its warnings."""
    return [*describe_claims(claims), *(f"warning: {text}" for text in warnings)]


def _add_situation(suite: Element, drill: str, result: SituationResult) -> None:
    """Add a provoked situation as a test case of its own."""
    lesson, check = LESSONS[result.situation], result.to_check()
    case = SubElement(suite, "testcase", classname=drill, name=lesson.title.en, time="0")
    lines = [result.count.en, result.story]
    if check.status.ruling is not Ruling.PASS:
        reasons = [*lines] if result.wrong else [check.detail]
        if result.remedy:
            reasons.append(result.remedy.en)
        _add_problem(case, check.status.ruling, reasons)
    SubElement(case, "system-out").text = "\n".join(lines)


def _add_problem(case: Element, ruling: str, reasons: Sequence[str]) -> None:
    """Mark a test case as not passed. Some CI servers show only the message, and some the text."""
    tag = "failure" if ruling == Ruling.FAIL else "error"
    SubElement(case, tag, type=ruling, message=reasons[0]).text = "\n".join(reasons)


def _serialise(root: Element) -> str:
    """Fill in the test counts and return the tree as a JUnit XML document."""
    for element in (root, *root):
        for key, tag in (("tests", "testcase"), ("failures", "failure"), ("errors", "error")):
            element.set(key, str(len(element.findall(f".//{tag}"))))
    for suite in root:
        suite.set("skipped", str(len(suite.findall(".//skipped"))))
    indent(root)
    body = _ILLEGAL_IN_XML.sub("?", tostring(root, encoding="unicode"))
    return f'<?xml version="1.0" encoding="UTF-8"?>\n{body}\n'


def _list_rows(run: Document) -> list[Row]:
    rows = [Row(**{"what_ja": "", **row}) for row in run["rows"]]
    if not (losses := msgspec.convert(run.get("losses", ()), tuple[Loss, ...])):
        return rows
    return name_harms(rows, msgspec.convert(run["findings"], tuple[Finding, ...]), losses)


def _failure_reasons(run: Document) -> Iterator[str]:
    """Yield the reasons why a drill run did not pass."""
    reasons = (run.get("reason"), run["broken"], run["unplayed"])
    yield from dict.fromkeys(filter(None, reasons))
    if run["ruling"] == "fail":
        for row in _list_rows(run):
            if row.good is False:
                yield f"{row.label}: {row.value} (threshold {row.limit})"
    losses = msgspec.convert(run.get("losses", ()), tuple[Loss, ...])
    yield from (describe_loss(loss).en for loss in losses)
    for finding in run["findings"]:
        if finding["verdict"] != "pass":
            yield f"{finding['checker']}: {next(iter(finding['problems']), finding['verdict'])}"
