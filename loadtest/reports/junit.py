"""JUnit XML from the documents of `kessai drill run --json`: one test case per run."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final
from xml.etree.ElementTree import Element, SubElement, indent, tostring

from loadtest.drills.verdict import row_label

Document = Mapping[str, Any]

_ILLEGAL_IN_XML: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")


def junit_xml(drills: Sequence[Document]) -> str:
    """A drill that is inconclusive or did not run is an `error`: CI treats `skipped` as green."""
    root = Element("testsuites", name="kessai")
    for drill in drills:
        name = drill["drill"]
        suite = SubElement(root, "testsuite", name=name)
        if "error" in drill:
            case = SubElement(suite, "testcase", classname="drills", name=name, time="0")
            SubElement(case, "error", type="not-run", message=drill["error"]["message"])
        runs = drill.get("runs", ())
        for number, run in enumerate(runs, 1):
            title = f"{name} (run {number})" if len(runs) > 1 else name
            mean_s = f"{drill['elapsed_s'] / len(runs):.3f}"
            case = SubElement(suite, "testcase", classname="drills", name=title, time=mean_s)
            if run["ruling"] != "pass":
                reasons = list(_reasons(run)) or [run["ruling"]]
                tag = "failure" if run["ruling"] == "fail" else "error"
                problem = SubElement(case, tag, type=run["ruling"], message=reasons[0])
                problem.text = "\n".join(reasons)
            metrics = [f"{row_label(row['what'])}: {row['value']}" for row in run["rows"]]
            output = SubElement(case, "system-out")
            output.text = "\n".join([*metrics, f"evidence: {run['evidence']}"])
    for element in (root, *root):
        for key, tag in (("tests", "testcase"), ("failures", "failure"), ("errors", "error")):
            element.set(key, str(len(element.findall(f".//{tag}"))))
    indent(root)
    body = _ILLEGAL_IN_XML.sub("?", tostring(root, encoding="unicode"))
    return f'<?xml version="1.0" encoding="UTF-8"?>\n{body}\n'


def _reasons(run: Document) -> Iterator[str]:
    yield from filter(None, (run["broken"], run["unplayed"]))
    for row in run["rows"]:
        if row["good"] is False:
            yield f"{row_label(row['what'])}: {row['value']} (threshold {row['limit']})"
    for finding in run["findings"]:
        if finding["verdict"] != "pass":
            yield f"{finding['checker']}: {next(iter(finding['problems']), finding['verdict'])}"
