"""The `[[acquirers]]` tables of a topology: who decides card payments (docs/acquirers.md)."""

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, ClassVar, Final, get_args, get_type_hints
lazy import ssl

import msgspec

from coordinator.runtime.addresses import split_address
from coordinator.runtime.settings import WILDCARDS
from deploy.inputs import files
from deploy.inputs.values import InputError, parse_service, quote
from deploy.topology.values import Address, Name
from node import settings
from node.host_profile import profile_errors
lazy from kessai_client.retry import RetryPolicy
lazy from node.acquirers.policy import list_routes

SERVICES: Final[tuple[str, ...]] = get_args(
    get_args(get_type_hints(settings.Acquirer)["services"])[0]
)
"""The services that can have an acquirer."""

_FILE_KEYS: Final = ("ca", "certificate", "key")
_DER_SIGNATURES: Final = (b"\x30\x81", b"\x30\x82")
_MIN_LIKELY_TIMEOUT_MS: Final = 100


def _parse_acquired_service(text: str) -> str:
    """Parse the name of a service that can have an acquirer. Raises `InputError`."""
    if (name := parse_service(text).name) not in SERVICES:
        raise InputError(f"{name} cannot have an acquirer; expected one of {', '.join(SERVICES)}")
    return name


AcquiredService = Annotated[
    str,
    msgspec.Meta(
        description='a service, such as "credit"', extra={"parse": _parse_acquired_service}
    ),
]
Brand = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^[A-Za-z0-9_-]{1,24}$",
        description='a brand of up to 24 ASCII letters, digits, - and _, such as "VISA"',
    ),
]
ServerName = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^([A-Za-z0-9:][A-Za-z0-9.:-]{0,252})?$",
        description='a host name or an IP address, such as "auth.example.com"',
    ),
]


class Simulation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """How a test acquirer behaves when it starts.

    `detects_duplicates` and `remembers_reversals` default to what the nodes assume. Setting them
    otherwise shows what a false assumption costs.
    """

    OMIT_IF_DEFAULT: ClassVar = ("detects_duplicates", "remembers_reversals")

    latency_ms: Annotated[int, msgspec.Meta(ge=0, le=600_000)] = 300
    """Delay of each response."""
    decline_rate: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.0
    """Share of payments that it declines, from 0 to 1."""
    detects_duplicates: bool | None = None
    """Whether it really charges a repeated payment once. Default: the acquirer's `repeats`."""
    remembers_reversals: bool | None = None
    """Whether it really declines a payment that arrives after its reversal. Default: the acquirer's
    `remembers_reversals`."""


class SiteAddresses(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The addresses at which the nodes of one site reach an acquirer, the preferred one first."""

    name: Name
    """The site."""
    addresses: tuple[Address, ...]
    """The acquirer's addresses, in the order in which they are tried."""


class _LineKeys(settings.Acquirer, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The keyword-only arguments of `Acquirer`, whose positional ones are a public interface."""

    backup_addresses: tuple[Address, ...] = ()
    sign_on_name: settings.SignOnName = ""
    sites: tuple[SiteAddresses, ...] = ()


class Acquirer(_LineKeys, frozen=True, forbid_unknown_fields=True):
    """A real acquirer or, if `simulated`, a test acquirer that a local cluster runs itself.

    It has the keys of a node's settings. Those that are declared again here are parsed as input.
    """

    OMIT_IF_DEFAULT: ClassVar = (
        *settings.Acquirer.OMIT_IF_DEFAULT,
        *_FILE_KEYS,
        "server_name",
        "simulation",
        "sites",
    )

    name: Name
    address: Address
    services: tuple[AcquiredService, ...]  # type: ignore[assignment]  # parsed to those literals
    brands: tuple[Brand, ...] = ()
    server_name: ServerName = ""
    simulated: bool = False
    """Whether a local cluster runs a [test acquirer](acquirers.md#the-test-acquirer) at `address`,
    with generated certificates. Not with `[[hosts]]` or Docker."""
    simulation: Simulation = Simulation()

    @property
    def books_detect_duplicates(self) -> bool:
        """Whether the test acquirer really detects a repeated payment."""
        given = self.simulation.detects_duplicates
        return self.repeats if given is None else given

    @property
    def books_remember_reversals(self) -> bool:
        """Whether the test acquirer really declines a payment that arrives after its reversal."""
        given = self.simulation.remembers_reversals
        return self.remembers_reversals if given is None else given

    @property
    def addresses_of_all_sites(self) -> tuple[str, ...]:
        """Every address that the table names, each once."""
        of_sites = (address for site in self.sites for address in site.addresses)
        return tuple(dict.fromkeys((*self.all_addresses, *of_sites)))

    def addresses(self) -> tuple[tuple[str, str], ...]:
        """Return the acquirer's address as a (label, address) pair, for validation messages."""
        return ((f"address of {self.name}", self.address),)

    def describe(self) -> str:
        """Describe the acquirer in one line: its name, its addresses and the payments it takes."""
        kind = "test acquirer" if self.simulated else "acquirer"
        brands = f" ({', '.join(self.brands)} only)" if self.brands else ""
        addresses = ", ".join(self.addresses_of_all_sites)
        return f"{kind} {self.name}  {addresses}  {', '.join(self.services)}{brands}"

    def files(self) -> dict[str, str]:
        """Return the paths of the PEM files that are set, by key."""
        return {key: path for key in _FILE_KEYS if (path := getattr(self, key))}

    def link_settings(self, site: str = "") -> settings.Acquirer:
        """Build the settings of a node in `site` for its link to this acquirer."""
        values = {key: getattr(self, key) for key in settings.Acquirer.__struct_fields__}
        for own in self.sites:
            if own.name == site:
                values |= {"address": own.addresses[0], "backup_addresses": own.addresses[1:]}
        return settings.Acquirer(**values)


def standard_acquirers(
    simulation: Simulation | None = None, *, repeats: bool = True, remembers_reversals: bool = True
) -> tuple[Acquirer, ...]:
    """Build the two test acquirers of `renewed-acquirers`, named `cards` and `debit`."""
    return tuple(
        Acquirer(
            name,
            f"127.0.0.1:{port}",
            services,
            repeats=repeats,
            remembers_reversals=remembers_reversals,
            simulated=True,
            simulation=simulation or Simulation(),
        )
        for name, port, services in (
            ("cards", 7901, ("CREDIT", "DCC")),
            ("debit", 7902, ("UNIONPAY", "J_DEBIT")),
        )
    )


def simulate_all(acquirers: Sequence[Acquirer]) -> tuple[Acquirer, ...]:
    """Replace each real acquirer with a test acquirer that has its name, routes and timeouts."""
    blank: dict[str, object] = dict.fromkeys((*_FILE_KEYS, "server_name"), "")
    blank |= {"backup_addresses": (), "sites": ()}
    used = {each.address for each in acquirers if each.simulated}
    free = (f"127.0.0.1:{port}" for port in range(7901, 65536) if f"127.0.0.1:{port}" not in used)
    return tuple(
        each
        if each.simulated
        else msgspec.structs.replace(each, simulated=True, address=next(free), **blank)
        for each in acquirers
    )


def resolve_files(acquirer: Acquirer, base: Path) -> Acquirer:
    """Make the paths of the PEM files absolute, starting at `base`. Raises `InputError`."""
    paths = {}
    for key, path in acquirer.files().items():
        with files.naming(f"{key} of {acquirer.name}"):
            if any(each < " " for each in path):
                raise InputError(f"expected a path, not {quote(path)}")
            paths[key] = str(files.resolve(path, base))
    return msgspec.structs.replace(acquirer, **paths)


def check_files(acquirers: Sequence[Acquirer]) -> None:
    """Raise `InputError` unless a node could load each acquirer's PEM files.

    Loading a topology does not check them, because most commands must work without these keys.
    """
    for each in acquirers:
        for key, path in each.files().items():
            with files.naming(f"{key} of {each.name}"):
                _check_pem_text(Path(path))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        problem = f"ca of {each.name}: {each.ca}: expected CA certificates in PEM"
        try:
            if each.ca:
                context.load_verify_locations(each.ca)
            problem = (
                f"certificate of {each.name}: expected a PEM certificate in {each.certificate}, "
                f"and its unencrypted private key in {each.key or 'the same file, or in `key`'}"
            )
            if each.certificate:
                context.load_cert_chain(each.certificate, each.key or None, password=lambda: b"")
        except OSError as error:
            if getattr(error, "reason", "") in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH"):
                problem = (
                    f"key of {each.name}: {each.key or each.certificate}: "
                    f"the private key does not belong to the certificate in {each.certificate}"
                )
            raise InputError(problem) from error


def _check_pem_text(path: Path) -> None:
    """Raise `InputError` if a file is unreadable, or is in a form that must be converted."""
    with suppress(OSError), path.open("rb") as file:
        if file.read(2) in _DER_SIGNATURES:
            raise InputError(
                f"{path}: is binary DER or PKCS #12, not PEM; convert it with "
                "`openssl x509 -inform der`, `openssl pkey -inform der` or `openssl pkcs12 -nodes`"
            )
    files.read_text(path)


def find_declined_services(
    acquirers: Sequence[Acquirer], without_acquirer: Collection[str]
) -> tuple[str, ...]:
    """Return the card services of which some or all brands are declined for lack of an acquirer."""
    if not acquirers:
        return ()
    routed = {name for each in acquirers if not each.brands for name in each.services}
    return tuple(name for name in SERVICES if name not in {*routed, *without_acquirer})


def likely_mistakes(acquirers: Sequence[Acquirer]) -> Iterator[str]:
    """Yield a warning per valid timeout that leaves payments declined or unanswered."""
    deadline_ms = RetryPolicy().deadline_ms
    for each in acquirers:
        if each.timeout_ms < _MIN_LIKELY_TIMEOUT_MS:
            yield (
                f"timeout_ms of {each.name}: payments are declined after {each.timeout_ms} ms; "
                f"for {each.timeout_ms} s, write {1000 * each.timeout_ms}"
            )
        elif each.timeout_ms >= deadline_ms:
            yield (
                f"timeout_ms of {each.name}: terminals need a deadline above {each.timeout_ms:,} "
                f"ms, but the client's default is {deadline_ms:,.0f} ms"
            )


def route_errors(acquirers: Sequence[Acquirer]) -> Iterator[str]:
    """Yield a message per acquirer that takes no payments, or the same ones as another."""
    for each in acquirers:
        if not each.services:
            yield f"services of {each.name}: expected at least one of {', '.join(SERVICES)}"
    yield from settings.acquirer_route_conflicts(acquirers)


def lost_routes(old: Sequence[Acquirer], new: Sequence[Acquirer]) -> Iterator[str]:
    """Yield a message per acquirer that would lose payments if the ledger moved to `new`.

    They would be declined or left uncharged, and their refunds could not be delivered.
    """
    routes = {each.name: list_routes(each) for each in new}
    for each in old:
        if lost := [route for route in list_routes(each) if route not in routes.get(each.name, ())]:
            yield (
                f"acquirer {each.name} would stop getting {', '.join(lost)} payments: "
                "keep it in the new topology's [[acquirers]]"
            )


def link_errors(acquirer: Acquirer) -> Iterator[str]:
    """Yield a message per error in an acquirer's address, host profile and TLS keys."""
    name, hosts = acquirer.name, {}
    for address in acquirer.addresses_of_all_sites:
        hosts[address], port = split_address(address) if address else ("", 0)
        if not port or hosts[address] in WILDCARDS:
            yield f"address of {name}: expected the acquirer's host:port, not {address!r}"
    yield from profile_errors(acquirer, name)
    if acquirer.simulated:
        for key in (*acquirer.files(), *(["server_name"] if acquirer.server_name else [])):
            yield f"{key} of {name}: expected none: a simulated acquirer gets its own certificates"
        for key in ("backup_addresses", "sites"):
            if getattr(acquirer, key):
                yield f"{key} of {name}: expected none: a simulated acquirer has one address"
        return
    if acquirer.simulation != Simulation():
        yield f"simulation of {name}: needs simulated = true"
    yield from dict.fromkeys(
        error
        for address, host in hosts.items()
        for error in settings.acquirer_tls_errors(
            msgspec.structs.replace(acquirer, address=address), host
        )
    )


def address_order_errors(acquirer: Acquirer, sites: Sequence[str]) -> Iterator[str]:
    """Yield a message per list of addresses that is empty, repeats one or has no site."""
    name, seen = acquirer.name, set()
    if len(set(acquirer.all_addresses)) < len(acquirer.all_addresses):
        yield f"backup_addresses of {name}: expected each address once, and not `address`"
    for each in acquirer.sites:
        if each.name not in sites or each.name in seen:
            expected = f"each of {', '.join(sites)} at most once"
            yield f"sites of {name}: expected {expected}, but found {each.name!r}"
        seen.add(each.name)
        if not each.addresses or len(set(each.addresses)) < len(each.addresses):
            yield f"sites of {name}: expected one or more different addresses for {each.name}"
