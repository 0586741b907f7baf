"""The command line uses the locale's encoding, although Python 3.15 defaults to UTF-8."""

import os
import subprocess
import sys

import pytest

from deploy.state import PROJECT
from tests.waiting import LIMIT_S

pytestmark = pytest.mark.soak(ci=True)

LOCALE = "ja_JP.eucJP"


@pytest.fixture(scope="module")
def locales(tmp_path_factory):
    """A folder with a locale that only names the encoding, so it needs no locale sources."""
    folder = tmp_path_factory.mktemp("locales")
    characters = "".join(f"<U{code:04X}> /x{code:02x}\n" for code in range(128))
    charmap = folder / "charmap"
    charmap.write_text(
        f"<code_set_name> EUC-JP\n<escape_char> /\nCHARMAP\n{characters}END CHARMAP\n"
    )
    source = folder / "source"
    source.write_text("LC_CTYPE\nEND LC_CTYPE\n")
    command = ["localedef", "--force", "-i", source, "-f", charmap, folder / LOCALE]
    done = subprocess.run(command, capture_output=True, text=True)
    assert (folder / LOCALE / "LC_CTYPE").exists(), done.stderr
    return folder


@pytest.fixture
def run_in_euc_jp(locales, tmp_path):
    def run(*arguments, start=(PROJECT / "kessai",), **environment):
        typed = [argument.encode("euc-jp") for argument in arguments]
        return subprocess.run(
            [*start, *typed],
            cwd=tmp_path,
            env=os.environ | {"LOCPATH": str(locales), "LC_ALL": LOCALE} | environment,
            capture_output=True,
            timeout=LIMIT_S,
        )

    return run


@pytest.mark.parametrize(
    "start",
    [(PROJECT / "kessai",), (sys.executable, "-I", "-m", "kessai")],
    ids=["launcher", "isolated"],
)
def test_text_is_printed_in_the_encoding_of_the_locale(run_in_euc_jp, start):
    done = run_in_euc_jp("drill", "list", "--lang", "ja", start=start)
    assert "リーダー" in done.stdout.decode("euc-jp", errors="replace")


def test_utf8_mode_is_kept_if_the_user_asks_for_it(run_in_euc_jp):
    done = run_in_euc_jp("drill", "list", "--lang", "ja", PYTHONUTF8="1")
    assert "リーダー" in done.stdout.decode("utf-8")


def test_argument_is_read_in_the_encoding_of_the_locale(run_in_euc_jp, tmp_path):
    table = "time,service,お支払額\n2026-12-26 10:00:00,credit,1200\n"
    (tmp_path / "pos.csv").write_text(table, encoding="utf-8")
    done = run_in_euc_jp("validate", "pos.csv", "--map", "column.amount=お支払額")
    assert done.returncode == 0, done.stdout + done.stderr
