"""A terminal that pays with a release's client, which must come first on `PYTHONPATH`.

Usage: released_terminal.py NAME CERTIFICATE ADDRESS...

It prints the key, reference number and amount of each approval until its standard input closes.
Any failed payment ends it with a traceback.
"""

import os
import select
import sys

import kessai_client


def pay(name, certificate, *addresses):
    assert kessai_client.__file__.startswith(os.environ["PYTHONPATH"])
    options = {"merchant": "M1", "terminal": name, "journal": f"journals/{name}"}
    with kessai_client.Client(list(addresses), tls=certificate, **options) as client:
        amount = 100
        while not select.select([sys.stdin], [], [], 0.05)[0]:
            amount += 1
            try:
                receipt = client.sale(amount, "tok-card")
            except kessai_client.OutcomeUnknownError as error:
                receipt = client.resume(error.key)
            print(receipt.key, receipt.rrn, amount, flush=True)


if __name__ == "__main__":
    pay(*sys.argv[1:])
