"""Renders estimates as a section of the review page."""

from collections.abc import Sequence
from pathlib import Path

from markupsafe import Markup

from deploy.bilingual import BilingualText
from loadtest.availability import labels
from loadtest.availability.assumptions import Assumptions
from loadtest.availability.estimate import Estimate
from loadtest.reports.page import both, environment


def html_section(estimates: Sequence[Estimate], assumptions: Assumptions) -> Markup:
    """Render the availability estimates as an HTML section of a report."""
    templates = environment(Path(__file__).parent)
    templates.filters.update(
        duration=labels.format_duration,
        expected=labels.format_count,
        interval=labels.format_interval,
        percent=labels.format_availability,
        causes=lambda causes: both(labels.causes_label(causes)),
        input=lambda key: both(labels.input_label(key)),
    )
    templates.tests.update(failover_time=labels.is_failover_time)
    variations = (assumptions, *map(assumptions.for_topologies, assumptions.topology))
    return Markup(
        templates.get_template("section.html").render(
            estimates=estimates,
            inputs=assumptions.inputs(),
            all_keys=dict.fromkeys(key for each in estimates for key in each.inputs),
            # These are a user's words; any other source is a link to a drill's evidence.
            own_sources={source for each in variations for source in each.sources.values()},
            value=labels.format_input,
            t=lambda en, ja: both(BilingualText(en, ja)),
        )
    )
