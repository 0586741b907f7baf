"""Adds a process's settings and certificates to a collection, and their changes to the timeline."""

from contextlib import suppress
from pathlib import PurePosixPath

import msgspec
from cryptography import x509

from coordinator.tls.certificate_changes import describe_certificate
from deploy.incident.host_reader import CERTIFICATE_FILES
from deploy.incident.model import Collected, Entry, Gap, Kind


def add_file(
    collected: Collected, host: str, process: str, name: str, text: str, changed_ms: int
) -> None:
    """Adds a config file or a certificate summary to the incident data, with its change time.

    `changed_ms` is its modification time on its host's clock.
    """
    base = PurePosixPath(name).name
    if base in CERTIFICATE_FILES:
        described = _describe_pem(text)
        collected.files.setdefault(f"certificates/{process}.json", {})[name] = described
        kind, message = Kind.CERTIFICATE, f"{base} was last written: {' and '.join(described)}"
    else:
        content, path = text, f"settings/{process}/{base.lstrip('.')}"
        if base.endswith(".json"):
            try:
                content = msgspec.json.decode(text)
            except msgspec.DecodeError:
                path += ".txt"
        collected.files[path] = content
        kind, message = Kind.CHANGE, f"{base} was last written"
    at_ms = changed_ms - collected.clocks[host].offset_ms
    collected.entries.append(
        Entry(
            at_ms=at_ms,
            host=host,
            process=process,
            kind=kind,
            event="file",
            message=message,
            origin="file",
            logged_ms=changed_ms,
        )
    )


def add_omission(collected: Collected, host: str, process: str, count: int) -> None:
    """Notes in the incident report that `count` log lines were dropped to save space."""
    why = "over the size limit: collect a shorter range, or raise --max-log-mib"
    collected.gaps.append(Gap(host, f"{count} lines from the middle of the log of {process}", why))


def _describe_pem(text: str) -> list[str]:
    """Returns a one-line summary of each certificate in PEM text."""
    with suppress(ValueError):
        return list(map(describe_certificate, x509.load_pem_x509_certificates(text.encode())))
    return ["no readable certificate"]
