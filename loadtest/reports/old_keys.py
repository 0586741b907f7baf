"""Adds the first release's keys to a report's JSON. Each repeats data from a current key."""

from typing import Any, Final

from loadtest.checkers import checkers
from loadtest.evidence.metrics import Spread

_Json = dict[str, Any]

_COUNTS: Final = (
    "slots",
    "approved",
    "declined",
    "mismatched",
    "read",
    "refused",
    "retried",
    "repeats",
    "slips",
    "unserved",
    "unknown_end",
)
_RENAMED_COUNTS: Final = {"slips": "failed", "unknown_end": "unknown_at_end"}
_BESIDE: Final = {
    ("pass", "pass"): "as_well",
    ("fail", "pass"): "only_after",
    ("pass", "fail"): "only_before",
    ("fail", "fail"): "neither",
}


def add_old_keys(comparison: _Json) -> _Json:
    """Add the first release's keys to a comparison's JSON in place, and return it."""
    for line in comparison["lines"]:
        line["beside"] = _old_comparison_label(*line["cells"]) if len(line["cells"]) == 2 else None
        for cell in line["cells"]:
            if gap := cell["gap_ms"]:
                gap.update(middle=gap["median"], most=gap["greatest"])
            figures = [report["figures"] for report in cell["reports"] if report["figures"]]
            cell["wait_ms"] = _old_spread([each["longest_wait_ms"] for each in figures])
            for report in cell["reports"]:
                _extend_report(report, cell["absent"])
    return comparison


def _old_comparison_label(before: _Json, after: _Json) -> str:
    """Return the label that the first release's JSON gave to an old and new topology's verdicts."""
    if before["absent"] or after["absent"]:
        return "no_equipment"
    return _BESIDE.get((before["ruling"], after["ruling"]), "not_known")


def _old_spread(values: list[float]) -> _Json | None:
    """Return the minimum, median and maximum under the first release's keys."""
    if not values:
        return None
    spread = Spread.of(values)
    return {"least": spread.least, "middle": spread.median, "most": spread.greatest}


def _extend_report(report: _Json, absent: str) -> None:
    """Add the first release's keys to one drill report's JSON."""
    figures, manifest = report["figures"], report["manifest"]
    report["outcome"].update(wait_ms=figures and figures["longest_wait_ms"], absent=absent)
    report["heard"] = figures and _old_response_counts(figures)
    report["invariants"] = [_old_finding(finding) for finding in report["findings"]]
    report["grounds"] = report["topology"] and _old_topology(report["system"], report["topology"])
    report["judged"] = [
        {
            "what": _bilingual(row["what"], row["what_ja"]),
            "value": _bilingual(row["value"]),
            "limit": _bilingual(row["limit"]),
            "good": row["good"],
        }
        for row in report["rows"]
    ]
    report["origin"] = {
        **{key: report[key] for key in ("folder", "rate", "terminals", "seal", "altered")},
        **{key: manifest[key] for key in ("started_at", "command", "seed")},
        "ground": f"ground_{report['on']}",
        "versions": list(manifest["versions"].items()),
        "files": len(manifest["files"]),
    }
    if timeline := report["timeline"]:
        timeline["happenings"] = [
            {"at_s": at_s, "what": text.partition(": ")[0], "detail": text.partition(": ")[2]}
            for at_s, text in timeline["events"]
        ]


def _bilingual(english: str, japanese: str = "") -> _Json:
    """Return a text as a JSON object with `en` and `ja` keys."""
    return {"en": english, "ja": japanese or english}


def _old_response_counts(figures: _Json) -> _Json:
    """Return a run's response counts in the first release's JSON layout."""
    counts = {name: figures[_RENAMED_COUNTS.get(name, name)] for name in _COUNTS}
    return {
        "counts": [
            {"name": name, "value": value, "good": value == 0 if name == "unknown_end" else None}
            for name, value in counts.items()
        ],
        "resolved": list(figures["unknown_resolved"].items()),
        "refused": sorted(figures["refused_why"].items(), key=lambda pair: -pair[1]),
    }


def _old_finding(finding: _Json) -> _Json:
    """Return a checker's finding in the first release's JSON layout."""
    checker = checkers().get(finding["checker"])
    if checker is None:
        return finding | {"question": _bilingual(finding["question"]), "how": _bilingual("")}
    return finding | {"question": _bilingual(*checker.question), "how": _bilingual(*checker.how)}


def _old_topology(name: str, topology: _Json) -> _Json:
    """Return a topology in the first release's JSON layout."""
    sites = {site["name"]: site for site in topology["sites"]}
    others = {each["place"]: None for each in (*topology["etcd"], *topology["coordinators"])}
    return {
        "topology": name,
        "copies_min": topology["copies_min"],
        "places": [_old_place(each, sites.get(each, {}), topology) for each in sites | others],
        "timings": list(topology["timings"].items()),
    }


def _old_place(name: str, site: _Json, topology: _Json) -> _Json:
    """Convert a site or other failure domain to the first release's report JSON layout."""
    return {
        "name": name,
        "active": name == topology["active_site"],
        "nodes": [node["name"] for node in site.get("nodes", ())],
        **{
            key: [each["name"] for each in topology[key] if each["place"] == name]
            for key in ("etcd", "coordinators")
        },
        "switches": site.get("switches", 0),
        "batch_s": site.get("batch_every_ms", 0) / 1000,
        "services": site.get("services", ()),
    }
