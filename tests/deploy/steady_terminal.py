"""Pays with the client's default retry policy until standard input closes. Any failure ends it.

Arguments: a node's address, a gateway certificate and a journal directory.
"""

import select
import sys
import time

from kessai import Client

INTERVAL_S = 0.05


def main(address, tls, journal):
    with Client(address, merchant="SHOP", terminal="STEADY", journal=journal, tls=tls) as client:
        keys, slowest = [client.sale(1, "tok-steady").key], 0.0
        print("paying", flush=True)
        while not select.select([sys.stdin], [], [], INTERVAL_S)[0]:
            began = time.monotonic()
            keys.append(client.sale(1, "tok-steady").key)
            slowest = max(slowest, time.monotonic() - began)
        assert len(keys) > 1
        assert all(map(client.inquire, keys))
        print(f"{len(keys)} payments approved and found; max latency {slowest:.2f} s")


if __name__ == "__main__":
    main(*sys.argv[1:])
