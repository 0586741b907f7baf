"""The two distributions: their contents, their lower bounds, and installing both."""

import json
import os
import subprocess
import sys
import sysconfig
import tomllib
import warnings
import zipfile

import pytest
from grpc._utilities import first_version_is_lower

import kessai
import kessai_client
from kessai_client import system
from kessai_client.installation import warn_if_installed_twice
from kessai_wire import settlement_pb2_grpc, validation, values
from node.ledger import commands
from node.ledger import validation as ledger_validation
from tests.environments import (
    PROJECT,
    Environment,
    add_application,
    build,
    copy_project,
    git_url,
    lower_bounds,
)

IMPORT_EVERY_MODULE = """
import locust  # patches the standard library, so it comes first
import importlib, pathlib
for package in ("coordinator", "deploy", "kessai_client", "kessai_wire", "loadtest", "node"):
    for path in pathlib.Path(package).rglob("*.py"):
        name = ".".join(path.with_suffix("").parts).removesuffix(".__init__")
        importlib.import_module(name)
        print(name)
"""

MISTYPED_SYSTEM = """\
from kessai import Commands, Outcome, Payment, Reply, System
class Bank(System):
    on_unknown = "retry"
    faults = {"down": Commands("stop")}
    def pay(self, payment: Payment) -> Reply:
        print(payment.missing)
        return Reply(Outcome.APPROVED, reference=payment.amount)
"""


def project_table(directory):
    """Return the `[project]` table of a directory's pyproject.toml."""
    return tomllib.loads((directory / "pyproject.toml").read_text())["project"]


def test_kessai_and_kessai_client_export_every_public_name():
    for name in kessai_client.__all__:
        assert getattr(kessai_client, name) is getattr(kessai, name)
    assert not hasattr(kessai_client, "Missing")


def test_kessai_exports_the_classes_of_a_system_file_beside_the_clients_names():
    for name in system.__all__:
        assert getattr(kessai, name) is getattr(system, name)
    assert sorted(kessai.__all__) == sorted({*kessai_client.__all__, *system.__all__, "main"})
    assert not hasattr(kessai, "ClassVar")


def test_system_is_imported_without_grpc_beside_packages_with_clashing_names(tmp_path):
    add_application(tmp_path)
    program = (
        "from kessai import Commands, Outcome, Payment, Reply, System\n"
        "import loadtest, sys; print(loadtest.OWNER, 'grpc' in sys.modules)"
    )
    output = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True)
    assert output == "application False\n"


def test_ledger_package_reexports_the_types_and_validator_of_kessai_wire():
    """The server's ledger uses the very same enums and request validator as the wire package."""
    for name in ("CardWrite", "Dcc", "Service", "ServiceTotal", "State", "Type"):
        assert getattr(commands, name) is getattr(values, name)
    assert (kessai.Service, kessai.State) == (commands.Service, commands.State)
    assert ledger_validation.check_settle is validation.check_settle


def test_full_distribution_covers_the_clients_dependencies():
    """The `kessai` package lists every dependency of `kessai-client` and has the same version."""
    full, client = project_table(PROJECT), project_table(PROJECT / "proto")
    names = [{each.partition(">")[0] for each in table["dependencies"]} for table in (full, client)]
    assert names[0] >= names[1]
    assert client["name"] not in names[0]
    assert client["version"] == full["version"]


def test_service_stubs_accept_the_declared_oldest_grpcio():
    (pin,) = (each for each in lower_bounds(PROJECT / "proto") if each.startswith("grpcio=="))
    major, minor = map(int, pin.removeprefix("grpcio==").split("."))
    required = settlement_pb2_grpc.GRPC_GENERATED_VERSION
    assert required == f"{major}.{minor}.0"
    assert not first_version_is_lower(f"{major}.{minor}.0", required)  # what the stubs call
    assert first_version_is_lower(f"{major}.{minor - 1}.0", required)


@pytest.mark.soak(ci=True)
def test_client_and_cli_work_beside_application_packages_with_clashing_names(tmp_path):
    add_application(tmp_path)
    program = "from kessai import Client; import node; print(node.OWNER)"
    output = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True)
    assert output == "application\n"
    command = [sys.executable, "-m", "kessai", "status", "--help"]
    assert subprocess.check_output(command, cwd=tmp_path, text=True).startswith("Usage: kessai")


def test_conflict_warning_appears_only_if_both_distributions_are_installed(tmp_path):
    (tmp_path / "kessai_client").mkdir()
    (tmp_path / "kessai-0.2.0.dist-info").mkdir()
    with warnings.catch_warnings(action="error"):
        warn_if_installed_twice(str(tmp_path))
        warn_if_installed_twice(str(tmp_path / "missing"))
    (tmp_path / "kessai_client-0.3.0.dist-info").mkdir()
    with pytest.warns(RuntimeWarning, match="pip uninstall kessai kessai-client"):
        warn_if_installed_twice(str(tmp_path))


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    """Return a temporary copy of the project's source tree."""
    return copy_project(tmp_path_factory.mktemp("full") / "source")


@pytest.fixture(scope="module")
def wheel(source):
    """Build the full Kessai wheel and return its path."""
    return build(source, "wheel")


@pytest.fixture(scope="module")
def client_wheel(source):
    """Build the client-only wheel and return its path."""
    return build(source / "proto", "wheel")


@pytest.fixture
def borrowing(tmp_path):
    """Return a virtual environment that sees the installed dependencies but not the checkout."""
    environment = Environment(tmp_path / "venv")
    (environment.site / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    return environment


def contents(wheel):
    """Return a wheel's files by name, without its metadata."""
    with zipfile.ZipFile(wheel) as archive:
        return {name: archive.read(name) for name in archive.namelist() if ".dist-info" not in name}


@pytest.mark.soak(ci=True)
def test_client_wheel_holds_the_same_files_as_the_full_wheel(source, wheel, client_wheel):
    client = contents(client_wheel)
    shared = ("kessai_client/", "kessai_wire/")
    assert client == {
        name: data for name, data in contents(wheel).items() if name.startswith(shared)
    }
    assert {"kessai_client/py.typed", "kessai_wire/py.typed"} < client.keys()
    assert {"kessai_wire/settlement.proto", "kessai_wire/settlement_pb2.pyi"} < client.keys()
    assert not list(source.rglob("*_pb2*")), "a build must not write to the source"


def assert_demo_passes(environment, directory):
    """Run the demo in an application that has packages named like the server's on its path."""
    application = directory / "application"
    application.mkdir()
    add_application(application)
    variables = {"XDG_STATE_HOME": str(directory / "state"), "PYTHONPATH": str(application)}
    done = subprocess.run(
        [environment.kessai, "demo", "--json"],
        cwd=application,
        env=os.environ | variables,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert done.returncode == 0, done.stdout
    print(json.loads(done.stdout))
    assert list((directory / "state/kessai/evidence").iterdir())


@pytest.mark.soak
def test_demo_passes_from_a_wheel_with_the_oldest_allowed_dependencies(source, wheel, tmp_path):
    environment = Environment(tmp_path / "venv")
    environment.install(wheel, *lower_bounds(source))
    imported = environment.run("-c", IMPORT_EVERY_MODULE)
    assert imported.returncode == 0
    assert "deploy.cli.params" in imported.stdout.split()
    assert_demo_passes(environment, tmp_path)


@pytest.mark.soak
def test_demo_passes_from_a_git_url_with_the_newest_libraries(source, tmp_path):
    environment = Environment(tmp_path / "venv")
    environment.install(git_url(source))
    assert "kessai-client" not in environment.distributions()
    assert_demo_passes(environment, tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("is_checkout", [False, True])
def test_mypy_sees_the_types_of_the_kessai_module(borrowing, wheel, tmp_path, is_checkout):
    if is_checkout:
        borrowing.python = sys.executable
    else:
        borrowing.install("--no-deps", wheel)
    user = tmp_path / "user"
    user.mkdir()
    add_application(user)
    (user / "bank.py").write_text(MISTYPED_SYSTEM)
    expected = ["bank.py:6", "bank.py:7", "wrong.py:3", "wrong.py:4", "wrong.py:5"]
    assert sorted(borrowing.type_errors("kessai", user)) == expected


@pytest.mark.soak
def test_installing_kessai_with_kessai_client_warns_and_reinstalling_repairs_it(
    borrowing, wheel, client_wheel
):
    """Installing both `kessai` and `kessai-client` warns; reinstalling only `kessai` clears it."""
    pay = ("-c", "from kessai import Client")
    borrowing.install("--no-deps", "--ignore-installed", wheel, client_wheel)
    both = borrowing.run(*pay)
    assert both.returncode == 0
    assert "pip uninstall kessai kessai-client" in both.stderr

    borrowing.pip("uninstall", "--yes", "kessai-client")
    for broken in (borrowing.run(*pay), borrowing.run(borrowing.kessai, "status")):
        assert broken.returncode != 0
        assert "pip uninstall kessai`" in broken.stderr

    borrowing.pip("uninstall", "--yes", "kessai")
    borrowing.install("--no-deps", "--ignore-installed", wheel)
    repaired = borrowing.run(*pay)
    assert (repaired.returncode, repaired.stderr) == (0, "")
