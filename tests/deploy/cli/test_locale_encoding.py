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


def test_c_locale_prints_utf8(run_in_euc_jp):
    done = run_in_euc_jp("drill", "list", "--lang", "ja", LC_ALL="C")
    assert "リーダー" in done.stdout.decode("utf-8")


@pytest.mark.parametrize("heading", ["お支払額", "多"])  # the second is valid UTF-8 too
def test_argument_in_euc_jp_is_refused_until_the_advice_is_followed(
    run_in_euc_jp, tmp_path, heading
):
    table = f"time,service,{heading}\n2026-12-26 10:00:00,credit,1200\n"
    (tmp_path / "pos.csv").write_text(table, encoding="utf-8")
    arguments = ("validate", "pos.csv", "--map", f"column.amount={heading}")
    refused = run_in_euc_jp(*arguments)
    assert (refused.returncode, b"set PYTHONUTF8=0" in refused.stderr) == (2, True)
    done = run_in_euc_jp(*arguments, PYTHONUTF8="0")
    assert done.returncode == 0, done.stdout + done.stderr
