"""The released names of `loadtest.client.routing`."""

from kessai_client.endpoints import Directory, EndpointSelector
from loadtest.compat.modules.renaming import name_classes, old_class

Compass = old_class(
    EndpointSelector,
    answered="last_responder",
    doubted_until_ms="suspect_until_ms",
    site_doubted_until_ms="site_suspect_until_ms",
    good="working_path",
    missed="path_failures",
    led="leader",
    unreached_until_ms="unreachable_until_ms",
    relayed_until_ms="relay_until_ms",
    answer_ms="peak_latency_ms",
    fresh="create",
    doubts="is_suspect",
    doubts_site="is_site_suspect",
    was_missed="record_path_failure",
    was_unreached="mark_unreachable",
    was_silent="mark_suspect",
    has_spoken="mark_reachable",
    took="record_latency",
    was_told="record_hint",
    was_answered="record_response",
    was_relayed="record_relayed_response",
    reaches="is_reachable",
    wants_relay="should_relay",
    believes="trusts_hint",
    after="next_endpoint",
)
Directory.compass = Directory.selector  # type: ignore[attr-defined]

name_classes(globals())
