import sys

import pytest

from deploy.cli import extras
from deploy.cli.errors import CannotRunError


@pytest.mark.parametrize("extra", extras.MODULES)
def test_missing_optional_dependency_error_gives_the_install_command(extra, monkeypatch):
    extras.require(extra)
    module = extras.MODULES[extra][-1]
    monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(CannotRunError, match=rf"needs {module}: run .* pip install .*{module}"):
        extras.require(extra)
