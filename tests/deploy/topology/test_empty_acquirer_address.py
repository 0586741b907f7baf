"""An empty address passes the schema, so the topology's rules must refuse it."""

from deploy.topology import FOLDER
from tests.compatibility.command_line import kessai


def test_empty_address_of_a_simulated_acquirer_is_refused_without_a_traceback(tmp_path):
    text = (FOLDER / "renewed-acquirers.toml").read_text(encoding="utf-8")
    path = tmp_path / "own.toml"
    path.write_text(text.replace('"127.0.0.1:7901"', '""'), encoding="utf-8")
    result = kessai("validate", path)
    assert result.exit_code == 1
    assert "address of cards" in result.stdout
