"""Reads the results of commands on the shop, and looks for its secret in them."""

import os

SECRET = "hunter2"
LEAKS = """
    password = "hunter2"
    print(password)
    faults = {"down": Commands("echo hunter2 >down", "echo $TOKEN; rm down", "test ! -e down")}
    def pay(self, payment):
        print(os.environ["TOKEN"], self.password)
        book(payment.id, payment.amount)
        if os.path.exists("down") and not payment.is_repeat:
            raise ConnectionError(os.environ["TOKEN"])
        return Outcome.APPROVED
"""
WITH_TOKEN = {"env": os.environ | {"TOKEN": f"env-{SECRET}"}}


def affected(result):
    return {each["checker"]: each["affected"] for each in result["findings"]}


def count_duplicates(shop):
    return sum(count > 1 for count in shop.bookings().values())


def assert_no_secret(*paths):
    files = [file for path in paths for file in (path, *path.rglob("*")) if file.is_file()]
    assert len(files) > len(paths)
    assert [file for file in files if SECRET.encode() in file.read_bytes()] == []
