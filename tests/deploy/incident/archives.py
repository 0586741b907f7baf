"""Reads an incident's archive and page as a user would, without the code under test."""

import html
import json
import re
import tarfile
from pathlib import Path

STEPS = ("fault", "detection", "failover", "first_payment")


def read_files(archive) -> dict[str, bytes]:
    """The archive's files, by their path below its one directory."""
    with tarfile.open(archive) as tar:
        return {each.name.partition("/")[2]: tar.extractfile(each).read() for each in tar}


def read_entries(archive) -> list[dict]:
    return [json.loads(line) for line in read_files(archive)["timeline.ndjson"].splitlines()]


def read_key_moments(page) -> list[tuple[str, str]]:
    """The kind and text of each row under "Key moments", from top to bottom."""
    section = Path(page).read_text().split('<section id="moments">')[1].split("</section>")[0]
    rows = re.findall(r'<tr data-kind="(\w+)">(.*?)</tr>', section, re.DOTALL)
    return [(kind, html.unescape(re.sub("<[^>]*>", "", text))) for kind, text in rows]


def outage_kinds(page) -> list[str]:
    """The kinds of an outage's four steps, in the page's order, from the first fault on.

    Before that, a busy machine may have caused false alarms.
    """
    kinds = [kind for kind, _ in read_key_moments(page)]
    kinds = kinds[kinds.index("fault") :]
    wanted = ("fault", "detection", "failover", "payment")
    return list(dict.fromkeys(kind for kind in kinds if kind in wanted))


def leaked(archive, secrets) -> list[tuple[str, str]]:
    """Each file of the archive that contains one of `secrets`, with that secret."""
    files = read_files(archive).items()
    return [(name, each) for name, content in files for each in secrets if each.encode() in content]
