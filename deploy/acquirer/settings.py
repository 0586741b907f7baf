"""The test acquirer's settings file, and the changes to its behaviour while it runs."""

import fcntl
import os
from pathlib import Path
from typing import Annotated, ClassVar, Final, Literal

import msgspec

from coordinator.runtime.addresses import is_loopback, split_address
from coordinator.runtime.atomic_files import (
    write_atomically,
)
from coordinator.runtime.settings import SettingsError, read
from node.host_profile import DEFAULT_PROFILE, HostProfile, profile_errors

CHANGES_FILE: Final = "behaviour.json"
"""In the data folder: the fields of `Behaviour` that were changed since the process started."""

Share = Annotated[float, msgspec.Meta(ge=0, le=1)]
Milliseconds = Annotated[float, msgspec.Meta(ge=0, le=3_600_000)]


class Behaviour(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How the test acquirer treats payments, advices and reversals.

    A request is booked on receipt. Its response follows after `latency_ms`, plus a random time of
    up to `jitter_ms`. A lost request is not booked; one whose response is lost is. While `silence`
    is "payments", every request but sign-on and echo is lost; with "all", those are lost too.

    `skipped_echoes` is the share of echoes that get no response. Unless they are 0, it sends an
    empty frame every `keep_alive_ms`, and signs off each connection that is `sign_off_ms` old.

    During `cutover`, those requests get code 90 and are not booked. `defer_rate` and `reject_rate`
    are the shares of advices and reversals that get code 91 and code 57.

    `refused_nodes` and `silent_nodes` name the nodes whose lines are cut, separated by spaces. The
    connections of the former are reset, and those of the latter carry nothing in either direction.
    """

    latency_ms: Milliseconds = 0
    jitter_ms: Milliseconds = 0
    decline_rate: Share = 0
    detects_duplicates: bool = True
    remembers_reversals: bool = True
    lost_requests: Share = 0
    lost_responses: Share = 0
    silence: Literal["none", "payments", "all"] = "none"
    skipped_echoes: Share = 0
    keep_alive_ms: Milliseconds = 0
    sign_off_ms: Milliseconds = 0
    cutover: bool = False
    defer_rate: Share = 0
    reject_rate: Share = 0
    refused_nodes: str = ""
    silent_nodes: str = ""


class Settings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The contents of the test acquirer's JSON settings file.

    `address` is the `host:port` to listen on, and `folder` is created if absent. `ca`,
    `certificate` and `key` are PEM files: the CA of the nodes' client certificates, and its own
    certificate, which may contain the key. Without them, it listens only on loopback.
    """

    OMIT_IF_DEFAULT: ClassVar = ("profile",)

    name: str
    address: str
    folder: str
    behaviour: Behaviour = Behaviour()
    ca: str = ""
    certificate: str = ""
    key: str = ""
    seed: int | None = None  # for declines, jitter and losses
    profile: HostProfile = DEFAULT_PROFILE


def load(path: Path) -> Settings:
    """Read and check a settings file. Raises `SettingsError`."""
    settings = read(path, Settings)
    try:
        host, _ = split_address(settings.address)
    except ValueError as problem:
        raise SettingsError(f"{path}: address: {problem}") from problem
    if error := next(profile_errors(settings.profile, settings.name), ""):
        raise SettingsError(f"{path}: {error}")
    uses_tls = settings.ca or settings.certificate or settings.key
    if uses_tls and not (settings.ca and settings.certificate):
        raise SettingsError(f"{path}: TLS needs both `ca` and `certificate`")
    if not uses_tls and not is_loopback(host):
        raise SettingsError(
            f"{path}: address: {settings.address} is not on loopback and needs `certificate`"
        )
    return settings


def read_changes(folder: Path) -> bytes:
    """Return the JSON object of the current changes to the behaviour."""
    try:
        return (folder / CHANGES_FILE).read_bytes()
    except FileNotFoundError:
        return b"{}"


def apply_changes(behaviour: Behaviour, changes: bytes) -> Behaviour:
    """Return a behaviour with the fields of a JSON object replaced. Raises `SettingsError`."""
    try:
        fields = msgspec.json.decode(changes, type=dict[str, object])
        return msgspec.convert(msgspec.structs.asdict(behaviour) | fields, Behaviour)
    except (msgspec.MsgspecError, UnicodeDecodeError) as problem:
        raise SettingsError(f"invalid behaviour for a test acquirer: {problem}") from problem


def change_behaviour(folder: Path, **fields: float | bool | str) -> None:
    """Change fields of `Behaviour` for the test acquirer that runs in `folder`.

    They apply to every request that it reads after this call, until `reset_behaviour` or its next
    start. Raises `SettingsError` for an invalid field, and `OSError`.
    """
    lock = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        earlier = read_changes(folder)
        apply_changes(Behaviour(), earlier)
        changes = msgspec.json.encode(msgspec.json.decode(earlier) | fields)
        apply_changes(Behaviour(), changes)
        write_atomically(folder / CHANGES_FILE, changes)
    finally:
        os.close(lock)


def reset_behaviour(folder: Path) -> None:
    """Return the test acquirer in `folder` to the behaviour in its settings file."""
    (folder / CHANGES_FILE).unlink(missing_ok=True)
