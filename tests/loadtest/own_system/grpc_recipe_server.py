"""The gRPC service that docs/own-system-recipes.md expects."""

import runpy
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import grpc


class Bank:
    """Unless it `shares_keys`, it acts as if each connection had reached a server of its own."""

    def __init__(self, folder, shares_keys):
        self._messages = runpy.run_path(str(folder / "bank_pb2.py"))
        self._shares_keys = shares_keys
        self._lock = threading.Lock()
        self._keys = set()
        self._bookings = []

    def pay(self, request, context):
        charge = self._messages["Charge"].FromString(request)
        key = charge.id, "" if self._shares_keys else context.peer()
        with self._lock:
            if key not in self._keys:
                self._keys.add(key)
                self._bookings.append((charge.id, request))
        return request

    def list_charges(self, request, context):
        prefix = self._messages["Query"].FromString(request).prefix
        return (charge for id_, charge in list(self._bookings) if id_.startswith(prefix))


@contextmanager
def serving_grpc(bank):
    """Serve the bank on loopback, and yield its address."""
    methods = {
        "Pay": grpc.unary_unary_rpc_method_handler(bank.pay),
        "ListCharges": grpc.unary_stream_rpc_method_handler(bank.list_charges),
    }
    with ThreadPoolExecutor(20) as threads:
        server = grpc.server(threads, [grpc.method_handlers_generic_handler("Bank", methods)])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            yield f"127.0.0.1:{port}"
        finally:
            server.stop(None).wait()
