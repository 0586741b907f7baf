"""The table and sentences of `kessai demo --compare`, and its page and JSON."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec

from deploy.bilingual import BilingualText, same
from deploy.topology import Topology
from loadtest.client.services import OFFERED
from loadtest.drills.control.operator_policy import RecoveryPath, recovery_path
from loadtest.evidence.downtime import DowntimeEnd
from loadtest.evidence.ruling import Ruling
from loadtest.reports import page
from loadtest.reports.compare import count, seconds
from loadtest.reports.words import filled, word
from loadtest.review.demo import DemoResult, DemoSystem, keeps_promise
from loadtest.review.observations import Impact
from loadtest.review.scenarios import SITE, SWITCH, Scenario
from loadtest.review.words import joined

METRICS: Final = (word("demo_downtime"), word("demo_lost"), filled("demo_services", len(OFFERED)))
SIDES: Final = (word("demo_old"), word("demo_new"))
"""The table has a column for each side under each metric."""

_TEMPLATES: Final = Path(__file__).parent / "templates"
_OPEN_ENDED: Final = {DowntimeEnd.REPAIR: "ended_repair", DowntimeEnd.NEVER: "demo_never"}


@dataclass(frozen=True, slots=True)
class Cell:
    """One figure. It `is_bad` if it falls short of the promise."""

    text: BilingualText
    is_bad: bool = False


_UNKNOWN: Final = Cell(same("–"))


def label(scenario: Scenario) -> BilingualText:
    """Name the equipment that fails in a scenario."""
    return word(f"demo_{scenario.name}")


def rows(result: DemoResult) -> Iterator[tuple[BilingualText, list[Cell]]]:
    """Yield each failure's label and cells."""
    for scenario in result.scenarios:
        old = _cells(result.old.impacts.get(scenario.name))
        new = _cells(result.new.impacts.get(scenario.name))
        yield label(scenario), [cell for pair in zip(old, new, strict=True) for cell in pair]


def _cells(impact: Impact | None) -> tuple[Cell, Cell, Cell]:
    """Format the `METRICS` of one failure. A downtime that the drill's timing set has no figure."""
    if impact is None:
        return _UNKNOWN, _UNKNOWN, _UNKNOWN
    downtime = same(seconds(impact.before_repair_ms))
    if impact.ended_by in _OPEN_ENDED:
        downtime = word(_OPEN_ENDED[impact.ended_by])
    lost = Cell(same(count(impact.lost)), is_bad=impact.lost > 0)
    return (
        Cell(downtime, is_bad=impact.ended_by is not DowntimeEnd.ITSELF),
        lost if impact.ledgers_checked else _UNKNOWN,
        Cell(same(count(impact.services)), is_bad=impact.services < len(OFFERED)),
    )


def assumptions(topology: Topology) -> BilingualText:
    """State in one sentence the settings of the old system that decide its figures."""
    active = topology.site(topology.active_site)
    standby = next(site for site in topology.sites if site.name != active.name)
    replication = word("demo_synchronous")
    if standby.batch_every_ms:
        replication = filled("demo_asynchronous", standby.batch_every_ms / 1000)
    failover = word("demo_automatic")
    if recovery_path(topology, SITE.faults) is RecoveryPath.MANUAL:
        failover = filled("demo_manual", topology.operators.decide_s)
    if recovery_path(topology, SWITCH.faults) is RecoveryPath.REPAIR:
        failover = filled("demo_not_for_network", failover)
    switches = word("demo_one_switch" if active.switches == 1 else "demo_two_switches")
    services = len(standby.services or OFFERED)
    return filled("demo_assumptions", switches, replication, services, len(OFFERED), failover)


def notes(result: DemoResult) -> Iterator[list[BilingualText]]:
    """Yield the paragraphs below the table, as lists of sentences."""
    old, new = _longest_repair_ms(result.old), _longest_repair_ms(result.new)
    is_known = old is not None or new is not None
    about_repairs = [filled("demo_repairs", seconds(old), seconds(new))] if is_known else []
    about_old = [assumptions(result.old.topology)]
    if any(site.batch_every_ms for site in result.old.topology.sites):
        about_old.append(word("demo_mid_cycle"))
    yield [*about_repairs, *about_old]
    if result.switch_left_out:
        yield [filled("demo_switch_left_out", result.switch_left_out)]


def _longest_repair_ms(system: DemoSystem) -> float | None:
    """Return the longest downtime that one of a system's repairs caused, if any is known."""
    known = filter(None, (impact.downtime_parts for impact in system.impacts.values()))
    return max((parts.repair_ms for parts in known), default=None)


def conclusion(result: DemoResult) -> BilingualText:
    """Give the reason for the verdict."""
    if result.ruling is Ruling.PASS:
        return filled("demo_kept", len(result.scenarios))
    if result.broken_promises:
        return filled("demo_broken", _labels(result.broken_promises))
    for report in result.new.reports:
        if report.ruling is result.ruling:
            return filled("demo_new_drill", report.sentence)
    system = result.new if result.unmeasured(result.new) else result.old
    reasons = joined(each.sentence for each in system.reports if each.ruling is not Ruling.PASS)
    return filled("demo_unmeasured", system.name, _labels(result.unmeasured(system)), reasons)


def _labels(scenarios: Iterable[Scenario]) -> BilingualText:
    """List the equipment that fails in these scenarios."""
    return joined(map(label, scenarios))


def write(result: DemoResult, evidence: Path, out: Path) -> None:
    """Write the page to `out`, and its JSON beside it. `evidence` holds the runs' directories."""
    template = page.environment(_TEMPLATES).get_template("demo.html")
    html = template.render(
        result=result,
        conclusion=conclusion(result),
        metrics=METRICS,
        sides=SIDES,
        rows=rows(result),
        notes=notes(result),
    )
    document = {
        "ruling": result.ruling,
        "conclusion": conclusion(result).en,
        "rate": result.rate,
        "old": _system_json(result.old, evidence),
        "new": _system_json(result.new, evidence),
        "assumptions": assumptions(result.old.topology).en,
        "left_out": {SWITCH.name: result.switch_left_out} if result.switch_left_out else {},
        "page": str(out),
    }
    page.write_files(out, html, msgspec.json.format(msgspec.json.encode(document), indent=2))


def _system_json(system: DemoSystem, evidence: Path) -> dict[str, object]:
    """Return one system's part of the JSON document."""
    failures = {
        name: {
            "promise_kept": keeps_promise(impact) and impact.ledgers_checked,
            "downtime_ms": impact.downtime_ms,
            "downtime_parts": impact.downtime_parts,
            "ended_by": impact.ended_by,
            "lost": impact.lost if impact.ledgers_checked else None,
            "duplicates": impact.duplicates if impact.ledgers_checked else None,
            "services": impact.services,
        }
        for name, impact in system.impacts.items()
    }
    folders = [str(evidence / report.folder) for report in system.reports]
    return {"topology": system.name, "failures": failures, "evidence": folders}
