"""Drafts and declarations work beside other rules, and with awkward headings and small files."""

import pytest

from tests.deploy.reconciliation.trading_day import HEADER, format_csv

AMOUNTS = 777, 1000, 500


@pytest.fixture
def shop(day):
    for amount in AMOUNTS[1:]:
        day.pay(amount=amount)
    return day


def export(day, **columns):
    """Return the day's file, with these columns replaced or added. `|` separates the cells."""
    rows = [dict(zip(HEADER.split(","), row, strict=True)) for row in day.rows()]
    for heading, cells in columns.items():
        for row, cell in zip(rows, cells.split("|"), strict=True):
            row[heading] = cell
    return format_csv([rows[0], *(row.values() for row in rows)], header="").lstrip()


@pytest.fixture
def nightly(run, draft):
    """Return a function that drafts a mapping, and gives the exit code of a job that uses it."""

    def nightly(day, clean, *rules):
        mapping = draft(clean, *(f"--map={rule}" for rule in rules))

        def job(text, day=day):
            return run(day, f"--map={mapping}", text=text).exit_code

        assert job(clean) == 0, mapping.read_text()
        return job

    return nightly


@pytest.mark.parametrize(
    ("rule", "amounts", "clean", "wrong"),
    [
        ("unit.amount=千円", "0.777|1|0.5", "777|1000|500", "777|1|500"),
        ("unit.amount=千円", "0.777|1|0.5", "0.777|1|0.5", "777|1000|500"),
        ("unit.amount=-1", "-777|-1000|-500", "777|1000|500", "777|-1000|500"),
        ("decimal=comma", "777|1.000|500", "777,00|1.000,00|500,00", "777,00|100.000|500,00"),
        ("column.amount=amount", "777|1000|500", "777,00|1000,00|500,00", "77700|1000,00|500,00"),
    ],
)
def test_second_amount_is_declared_in_either_unit(shop, nightly, rule, amounts, clean, wrong):
    job = nightly(shop, export(shop, amount=amounts, x=clean), rule)
    assert job(export(shop, amount=amounts, x=wrong)) == 1


def test_amount_is_not_mistaken_for_an_unread_heading_of_that_name(shop, nightly):
    columns = {"amount": "750|970|480", "net": "750|970|480", "gross": "777|1000|500"}
    job = nightly(
        shop,
        export(shop, **columns, x="777|1000|500"),
        "column.amount=gross",
        "ignore.column=amount",
    )
    assert job(export(shop, **columns, x="777|1001|500")) == 1


@pytest.mark.parametrize("settled", ["777,00|1000,00|500,00", "7.77E+02|1.000E+03|5.00E+02"])
def test_settled_amount_is_read_like_the_amount(shop, nightly, settled):
    job = nightly(shop, export(shop, settled=settled))
    assert job(export(shop, settled=settled.replace("1", "2"))) == 1


def test_column_of_a_skip_rule_is_declared_too(shop, nightly):
    job = nightly(shop, export(shop, x="AA|AA|AA"), "skip.x=ZZ")
    assert job(export(shop, x="AA|QQ|AA")) == 1


@pytest.mark.parametrize("form", ["{}-Dec-26", "{}.12.26", "{} Dec 26", "Dec {}, 26"])
def test_date_with_a_short_year_is_not_expected_again(shop, nightly, form):
    first, second = ("|".join([form.format(number)] * 3) for number in (29, 30))
    assert nightly(shop, export(shop, x=first))(export(shop, x=second)) == 0


def test_first_fee_stops_nothing(shop, nightly):
    clean = export(shop, x="AA|AA|AA", y="777|1000|500")
    assert nightly(shop, clean)(f"{clean},,FEE,-30,,,,,,,,\r\n") == 0


def test_copy_of_a_constant_amount_is_not_expected_again(day, nightly):
    day.books.entries.clear()
    day.start_next_day()
    day.pay(amount=50)
    job = nightly(day, export(day, x="50"))
    day.pay(amount=60)
    assert job(export(day, x="50|60")) == 0


@pytest.mark.soak(ci=True)
@pytest.mark.parametrize(
    "heading", ["a.b", 'a"b', "a\\b", "a'b", "a=b", "a\nb", "a #", "12.000", "“a”", "a\x1bb"]
)
@pytest.mark.parametrize("is_repeated", [False, True])
def test_awkward_heading_is_declared(shop, nightly, heading, is_repeated):
    def to_text(cell):
        columns = {heading: f"A|{cell}|A", "other": "B|B|B"}
        quoted = '"{}"'.format(heading.replace('"', '""'))
        return export(shop, **columns).replace("other", quoted if is_repeated else "other")

    assert nightly(shop, to_text("A"))(to_text("C")) == 1


def test_finding_advises_no_rule_that_a_command_line_cannot_have(shop, run, draft):
    mapping = draft(export(shop, **{"a=b": "A|A|A"}))
    done = run(shop, f"--map={mapping}", text=export(shop, **{"a=b": "A|B|A"}))
    assert (done.exit_code, "--map" in done.stdout) == (1, False)


@pytest.mark.parametrize("change", [{"terminal": "T9"}, {"processed_at": "2019-01-01 10:00:00"}])
def test_changed_cell_in_the_only_row_stops_the_job(day, nightly, change):
    assert nightly(day, export(day))(export(day, **change)) == 1


def test_exception_without_a_rule_is_refused(shop, run):
    text = export(shop, status="ok|declined|ok")
    done = run(shop, "--map=when.refund.ignore.column=status", text=text)
    assert (done.exit_code, "no expect or same rule" in done.stderr) == (2, True)


def test_zone_of_the_time_is_not_taken_from_the_business_date(shop, run):
    def reconcile(old, new, *rules):
        text = export(shop).replace("+09:00", "").replace(old, new)
        return run(shop, "--map=compare=processed_at", *rules, text=text)

    done = reconcile("business_date", "day_utc", "--map=column.business_date=day_utc")
    assert (done.exit_code, done.stderr) == (0, "")


def test_zone_in_the_heading_of_the_time_of_day_is_not_dropped(shop, run):
    text = export(shop, processed_at="|".join(["2026-11-24"] * 3), t_pst="1:00|2:00|3:00")
    done = run(shop, "--map=column.processed_time=t_pst", text=text)
    assert (done.exit_code, "unit.processed_at" in done.stderr) == (2, True)


@pytest.mark.parametrize("rule", ["skip.rrn=<END>", "total.<END>=ignore"])
@pytest.mark.parametrize("rest", ["", ",3", ",x" * 10, ",3,277" * 9])
def test_rule_drops_a_last_line_of_any_length(shop, nightly, rule, rest):
    text = export(shop, x="A|A|A")
    assert nightly(shop, f"{text}<END>{rest}", rule)(f"{text}<EN{rest}") != 0


def test_short_total_is_still_checked(shop, nightly):
    job = nightly(shop, f"{export(shop)}<END>,3", "total.<END>=count")
    assert job(f"{export(shop)}<END>,4") == 1


@pytest.mark.parametrize(("rule", "rest"), [("keep.type=SALE", "SA"), ("skip.type=", "")])
def test_filter_does_not_drop_a_row_that_was_cut_off(shop, run, rule, rest):
    assert run(shop, f"--map={rule}", text=f"{export(shop)}0000EEEE0A0A,,{rest}").exit_code == 2
