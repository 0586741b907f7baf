"""A system file can import the modules of the user's own project."""

import os
import shutil

import pytest

from deploy.inputs.values import InputError
from loadtest.own_system.sending.loader import load_system


def create_project(shop, *modules):
    """Move the system file to the project's folder `tests`, and let it import these files."""
    for module in modules:
        (shop.folder / module).parent.mkdir(parents=True, exist_ok=True)
        (shop.folder / module).touch()
    names = (each.removeprefix("src/").removesuffix(".py").replace("/", ".") for each in modules)
    shop.write(f"import {', '.join(names)}")
    (shop.folder / "tests").mkdir(exist_ok=True)
    shop.path = shutil.move(shop.path, shop.folder / "tests/shop.py")


@pytest.mark.soak
@pytest.mark.parametrize("variable", ["KESSAI_PYTHONPATH", "PYTHONPATH"])
def test_every_process_imports_from_the_working_directory_and_the_path(shop, variable):
    create_project(shop, "billing/sales.py", "tests/factories.py", "src/ledger.py")
    environment = os.environ | {variable: "src"}
    done, _ = shop.load("--verify", "--duration", 1, spawn=True, cwd=shop.folder, env=environment)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.usefixtures("in_process")
def test_module_that_is_not_found_may_be_the_users_own(shop):
    create_project(shop, "src/ledger.py")
    with pytest.raises(InputError, match=r"is your own.*PYTHONPATH.*install"):
        load_system(shop.path)


@pytest.mark.usefixtures("in_process")
def test_package_in_the_working_directory_that_another_hides_is_named(shop):
    create_project(shop, "deploy/settings_of_shop.py")
    with pytest.raises(InputError, match=r"so rename deploy$"):
        load_system(shop.path)
