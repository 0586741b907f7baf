"""The option `kessai backup run --accept-missing`."""

from click.testing import CliRunner

from deploy.cli.backup import backup


def test_accepting_a_loss_without_retention_is_a_usage_error(tmp_path):
    target = tmp_path / "backups"
    recipient = CliRunner().invoke(backup, ["keygen", str(tmp_path / "key.txt")]).stdout.strip()
    arguments = ["run", "-t", "one-site-3node", "--to", str(target), "-r", recipient, "--once"]
    result = CliRunner().invoke(backup, [*arguments, "--accept-missing", "3"])
    assert result.exit_code == 2
    assert "--accept-missing needs [retention]" in result.output
    assert not target.exists()
