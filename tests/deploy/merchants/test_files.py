"""Merchant files and the sender's settings."""

import csv
import json
from contextlib import suppress

import openpyxl
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from deploy.cli.windows import line
from deploy.inputs.tables.mapping import read_mapping
from deploy.inputs.values import InputError
from deploy.merchants import EXAMPLE, fields, registry_file
from deploy.merchants.notices.settings import load
from deploy.merchants.registry import Registry
from node.ledger.registry import Channel, Contact, Contract, Merchant
from tests.compatibility.command_line import kessai
from tests.deploy.merchants.samples import EXAMPLE_REGISTRY, SECOND

SEEDED = settings(derandomize=True, max_examples=40, database=None)
HEADER = "merchant,terminal,contracts,email,fax,webhook\n"


def test_excel_csv_and_toml_give_the_same_registry(tmp_path):
    (tmp_path / "m.csv").write_text(
        "加盟店一覧\n\n加盟店番号,加盟店名,端末識別番号,契約サービス,FAX番号,emial\n"
        "００１,㈱見本,0001,クレジット・交通系ＩＣ,０３（００００）０００１,x\n001,,0002,,,\n",
        encoding="cp932",
    )
    (tmp_path / "m.toml").write_text(
        '[[merchant]]\nid = "001"\nname = "㈱見本"\nterminals = ["0001", "0002"]\n'
        'contracts = ["transit IC", "credit"]\nfax = "03 0000 0001"'
    )
    contracts, fax = (Contract.CREDIT, Contract.TRANSIT_IC), Contact(Channel.FAX, "0300000001")
    expected = Registry(
        {"001": Merchant("㈱見本", contracts, (fax,))}, {"0001": "001", "0002": "001"}
    )
    with pytest.raises(InputError, match="column 'emial'"):
        registry_file.read(tmp_path / "m.csv")
    mapping = read_mapping(["ignore.column=emial"])
    assert registry_file.read(tmp_path / "m.csv", mapping=mapping) == expected
    assert registry_file.read(tmp_path / "m.toml") == expected


@pytest.mark.parametrize(
    ("rows", "error"),
    [
        ("", "has no merchants"),
        ("A,T1,credit\nB,T1,credit", "line 3: terminals: T1 is listed for both A and B"),
        ("A,T1,credit\nA,T2,dcc", "line 3: contracts: 'dcc' conflicts with 'credit' at line 2"),
        ("A,T1,", "A needs at least one"),
        (",T1,credit", "line 2: merchant: expected"),
        ("A,T1,credt", "did you mean 'credit'"),
        ("A,1.23457E+12,credit", "format the column as text"),
        ('A,"1,234,567",credit', "one id or several"),
        ('A,T1,credit,"a@b.example\nBcc: c@d.example"', "email: expected a mail address"),
        ("A,T1,credit,,300000001", "starts with 0"),
        ("A,T1,credit,,,http://shop.example/", "https://"),
        ("A,T1,credit,,,https://me:secret@shop.example/", "without a user name"),
    ],
)
def test_merchant_file_error_is_reported_with_its_location(tmp_path, rows, error):
    (tmp_path / "m.csv").write_text(HEADER + rows)
    with pytest.raises(InputError, match=error):
        registry_file.read(tmp_path / "m.csv")


def test_merchant_names_differing_only_in_width_or_spacing_do_not_conflict(tmp_path):
    # U+FA10 is a variant of 塚 that Unicode normalisation would replace.
    name = "大\ufa10スーパー\u3000本店"
    others = [name.replace("\u3000", each) for each in (" ", "\xa0", "  ")] + ["大塚ｽｰﾊﾟｰ 本店"]
    rows = [f"A,{each},credit" for each in (name.replace("パ", "ハ\u309a"), *others)]
    (tmp_path / "m.csv").write_text("\n".join(["merchant,name,contracts", *rows]))
    assert registry_file.read(tmp_path / "m.csv").merchants["A"].name == name


@pytest.mark.parametrize(
    ("rows", "warning"),
    [
        ("Shop,T1,credit\nSHOP,T2,credit", "line 3: SHOP and Shop are different merchants"),
        ("A,T1,credit,a@b.example\nB,T2,credit", "no contact, and so no notices, for B"),
        ("A,T1,credit\nB,T2,credit", ""),
    ],
)
def test_likely_mistake_in_a_merchant_file_gets_a_warning(tmp_path, rows, warning):
    (tmp_path / "m.csv").write_text(HEADER + rows)
    registry_file.read(tmp_path / "m.csv", (warnings := []).append)
    assert [warning in each for each in warnings] == [True] * bool(warning)


@pytest.mark.parametrize("name", ["004711", "1234567890123", "12E3", "1-2", "MAR-01", "TRUE"])
def test_an_export_keeps_a_spreadsheet_from_converting_ids_and_fax_numbers(tmp_path, name):
    merchant = Merchant("'77 Diner", (Contract.DCC,), (Contact(Channel.FAX, "0300000001"),))
    wanted = Registry({name: merchant}, {name: name})
    with (path := tmp_path / "m.csv").open("w", newline="") as file:
        registry_file.write_csv(wanted, file)
    [row] = csv.DictReader(path.read_text().splitlines())
    assert (row["merchant"], row["terminals"], row["fax"]) == (
        f"'{name}",
        f"'{name}",
        "'0300000001",
    )
    assert registry_file.read(path) == wanted


def test_one_edit_of_an_export_replaces_a_contact_of_a_merchant_with_several_terminals(tmp_path):
    """An exported registry lists each contact once, so that editing one cell replaces it."""
    with (path := tmp_path / "m.csv").open("w", newline="") as file:
        registry_file.write_csv(EXAMPLE_REGISTRY, file)
    assert registry_file.read(path) == EXAMPLE_REGISTRY
    path.write_text(path.read_text().replace("night@", "day@", 1))
    contacts = registry_file.read(path).merchants["MARKET"].contacts
    assert [each.address[:4] for each in contacts] == ["day@", "offi", "0300"]


@SEEDED
@given(st.text("=+-@'\",;＝ A1店<", max_size=8).map(str.strip))
def test_registry_csv_export_round_trips_and_contains_no_spreadsheet_formula(
    tmp_path_factory, name
):
    hooks = [Contact(Channel.WEBHOOK, f"https://{each}.example/?a=1,2") for each in "ab"]
    merchant = Merchant(name, (Contract.DCC,), (Contact(Channel.FAX, "+81300000001"), *hooks))
    wanted = Registry({"-A1": merchant}, {"-B2": "-A1"})
    path = tmp_path_factory.getbasetemp() / "export.csv"
    with path.open("w", newline="") as file:
        registry_file.write_csv(wanted, file)
    assert registry_file.read(path) == wanted
    cells = [cell for row in csv.reader(path.read_text().splitlines()) for cell in row]
    assert not [each for each in cells if each.startswith(tuple("=+-@＝"))]


PIECES = ["a@b.example", "https://a.example", "0300000001", "credit", *"\r\n\0\x1b<>[:@,; 店"]


@SEEDED
@given(st.lists(st.sampled_from(PIECES), max_size=4).map("".join))
def test_contact_fields_are_rejected_or_safe_in_a_mail_header(text):
    for channel in Channel:
        with suppress(InputError):
            joined = "".join(fields.parse_addresses(channel, text))
            assert all("!" <= each <= "~" for each in joined)
    for parse in (fields.parse_name, fields.parse_merchant_id, fields.parse_contracts):
        with suppress(InputError):
            assert str(parse(text)).isprintable()


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ("{number}", "number", "smtp.fax_gateway: expected"),
        ("smtp.centre.example", "smtp.centre.example:587", "without a port"),
        ("[smtp]", '[smtp]\ntls = "off"', "starttls"),
        ("[smtp]", '[smtp]\npassword = "x"', "unknown key 'password'"),
        ('"10m"', "0", "more than 0"),
    ],
)
def test_invalid_notice_settings_are_rejected(tmp_path, old, new, error):
    (tmp_path / "n.toml").write_text((EXAMPLE / "notices.toml").read_text().replace(old, new))
    with pytest.raises(InputError, match=error):
        load(tmp_path / "n.toml")


def test_validate_recognises_the_example_merchant_file():
    result = kessai("validate", *sorted(EXAMPLE.iterdir()), "--json")
    assert result.exit_code == 0
    assert [each["kind"] for each in json.loads(result.stdout)] == [
        "merchants",
        "notices",
        "windows",
    ]


def test_service_window_preview_shows_when_payments_stop():
    """The summary of planned maintenance lists what it stops and when payments stop."""
    assert line(SECOND, 0).endswith(
        "stops WEB; PAY CLOSE INTERIM of all services from 2017-06-12 01:30 JST"
    )


def read_rows(tmp_path, rows, header=HEADER):
    (tmp_path / "m.csv").write_text(header + rows)
    return registry_file.read(tmp_path / "m.csv", (warnings := []).append), warnings


@pytest.mark.parametrize(
    ("rows", "error"),
    [
        ("A,54321 876 32109,credit", "one id or several"),
        ("A,１，２３４，５６７,credit", "one id or several"),
        ("A,P01 - P09,credit", "looks like a range"),
        ("A,P01～P09,credit", "looks like a range"),
        ("A,P01;-,credit", "needs a letter or a digit"),
        ("A,T1,credit\n,T2,", "line 3: merchant: .* merged"),
        ("Shop,T1,credit\nSHOP,T2,", "SHOP needs at least one; .* case matters"),
        ("A,T1,credit,,06-0000-0001(2)", "extension"),
        ("A,T1,credit,,06-0000-001", "10 digits"),
        ("A,T1,credit,,06-0000-00011", "10 digits"),
        ("A,T1,credit,,+81 50 0000 001", "10 digits"),
    ],
)
def test_ambiguous_or_invalid_merchant_file_cell_is_refused(tmp_path, rows, error):
    with pytest.raises(InputError, match=error):
        read_rows(tmp_path, rows)


@pytest.mark.parametrize(
    ("rows", "terminals", "warning"),
    [
        ("A,－,credit,なし,-", [], ""),
        ("A,T1 T2,credit", ["T1", "T2"], "split at spaces"),
        ("A,T01-T05,credit", ["T01-T05"], "looks like a range"),
        ("007,T1,credit\n7,T2,credit", ["T1", "T2"], "merchants: leading zeros"),
        ("A,007;7,credit", ["007", "7"], "terminals: leading zeros"),
        ("TOTAL,1,\nTOTAL,2,credit\n合計,2,\nTotal,2,1", ["1", "2"], ""),
    ],
)
def test_terminal_id_list_that_may_be_misread_gets_a_warning(tmp_path, rows, terminals, warning):
    registry, warnings = read_rows(tmp_path, rows)
    assert list(registry.terminals) == terminals
    assert [warning in each for each in warnings] == [True] * bool(warning)


@pytest.mark.parametrize(
    ("name", "warning"),
    [("\ufffd店", "U+FFFD"), ("ﾒｲ".encode("cp932").decode(), "in CP932"), ("é", "")],
)
def test_merchant_name_possibly_garbled_by_an_encoding_gets_a_warning(tmp_path, name, warning):
    _, warnings = read_rows(tmp_path, f"A,{name},credit", "merchant,name,contracts\n")
    assert [warning in each for each in warnings] == [True] * bool(warning)


@pytest.mark.parametrize("separator", ["; ", "、", "・", "･", "／", " / ", "｜", "，", "\n"])
def test_every_list_column_of_a_merchant_file_accepts_the_same_separators(tmp_path, separator):
    lists = [
        ["T1", "T2"],
        ["credit", "電子マネー"],
        ["a@a.example", "b@a.example"],
        ["06-0000-0001", "+81-06-0000-0002"],
    ]
    registry, _ = read_rows(tmp_path, ",".join(["A", *(f'"{separator.join(e)}"' for e in lists)]))
    assert list(registry.terminals) == lists[0]
    assert registry.merchants["A"].contracts == (Contract.CREDIT, Contract.E_MONEY)
    addresses = {each.address for each in registry.merchants["A"].contacts}
    assert addresses == {*lists[2], "0600000001", "+81600000002"}


@pytest.mark.parametrize("text", ["a..b.@Carrier.example", '"a..b."@carrier.example'])
def test_mail_address_with_consecutive_dots_is_quoted_and_survives_an_export(tmp_path, text):
    registry, _ = read_rows(tmp_path, 'A,T1,credit,"{}"'.format(text.replace('"', '""')))
    assert registry.merchants["A"].contacts[0].address == '"a..b."@carrier.example'
    with (path := tmp_path / "export.csv").open("w", newline="") as file:
        registry_file.write_csv(registry, file)
    assert registry_file.read(path) == registry


def test_workbook_with_merged_merchant_cells_registers_each_terminal(tmp_path):
    book = openpyxl.Workbook()
    for row in (
        ["加盟店番号", "契約", "端末番号"],
        ["0012", "クレジット", "T1"],
        [None, None, "T2"],
    ):
        book.active.append(row)
    book.active.merge_cells("A2:A3")
    book.save(tmp_path / "m.xlsx")
    assert registry_file.read(tmp_path / "m.xlsx").terminals == {"T1": "0012", "T2": "0012"}


def test_merchant_id_in_a_number_cell_is_refused(tmp_path):
    book = openpyxl.Workbook()
    book.active.append(["merchant", "contracts"])
    book.active.append([12, "credit"])
    book.active["A2"].number_format = "0000"
    book.save(tmp_path / "m.xlsx")
    with pytest.raises(InputError, match=r"line 2: merchant: .* as a number .* as text"):
        registry_file.read(tmp_path / "m.xlsx")


def test_validate_accepts_a_merchant_file_over_one_mebibyte(tmp_path):
    (tmp_path / "m.toml").write_text("#" * 2**20 + '\n[[merchant]]\nid = "A"\ncontracts = "dcc"')
    [result] = json.loads(kessai("validate", tmp_path / "m.toml", "--json").stdout)
    assert result["summary"] == {"merchants": 1, "terminals": 0, "contacts": 0}


@pytest.mark.parametrize(
    ("old", "new", "warning"),
    [
        ("[smtp]", "[smtp]\nport = 465", 'needs tls = "implicit"'),
        ("[smtp]", "[smtp]\nport = 587\ntls = 'implicit'", 'needs tls = "starttls"'),
        ("[smtp]", "ca_file = 'absent.pem'\n[smtp]", "absent.pem does not exist"),
        ("[smtp]", "[smtp]\nport = 2525", ""),
    ],
)
def test_notice_settings_that_cannot_work_load_with_a_warning(tmp_path, old, new, warning):
    (tmp_path / "n.toml").write_text((EXAMPLE / "notices.toml").read_text().replace(old, new))
    load(tmp_path / "n.toml", (warnings := []).append)
    assert [warning in each for each in warnings] == [True] * bool(warning)


@pytest.mark.parametrize(
    ("name", "cell"), [("7-11", "'7-11"), ("007", "'007"), ("'76", "''76"), ("7 Seas", "7 Seas")]
)
def test_export_protects_a_name_that_a_spreadsheet_would_convert(tmp_path, name, cell):
    (path := tmp_path / "m.csv").write_text(f"merchant,name,contracts\nM1,{cell},credit")
    registry = registry_file.read(path)
    assert registry.merchants["M1"].name == name
    with path.open("w") as file:
        registry_file.write_csv(registry, file)
    assert f"M1,{cell}," in path.read_text()
