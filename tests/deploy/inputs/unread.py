"""Reads a table in a test that is not about its further columns."""

import re

from deploy.inputs.tables.mapping import read_mapping
from deploy.inputs.tables.unruled_parts import UnruledPartsError


def ignoring_the_rest(read, *rules):
    """Return `read(mapping)`, with a rule that ignores each column that would need one."""
    try:
        return read(read_mapping(rules))
    except UnruledPartsError as refusal:
        headings = re.findall("'(.+?)'", refusal.parts)
    return read(read_mapping([*rules, *(f"ignore.column={each}" for each in headings)]))
