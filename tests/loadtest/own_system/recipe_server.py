"""The HTTP API that the files in docs/own-system-recipes.md expect."""

import hmac
import json
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

TOKEN = "token-of-the-recipes"
PAGE_SIZE = 40


class Api:
    """Answers with a status and a body. `bug` names what it gets wrong, if anything."""

    def __init__(self):
        self.bug = ""
        self.gate = None  # a barrier at which every POST waits
        self.bookings = []
        self.balances = {}
        self.baskets = []
        self.orders = {}
        self.credited = 0

    def book(self, id_, amount):
        """Return whether the payment was taken as a new one."""
        is_new = not self.find(id_) or self.bug == "charges again"
        if is_new:
            self.bookings.append((id_, amount))
        if is_new or self.bug == "credits again":
            self.credited += amount
        return is_new

    def find(self, prefix):
        return [row for row in self.bookings if row[0].startswith(prefix)]

    def spend(self, sale):
        is_covered = sale["amount"] <= self.balances[sale["account"]]
        if not (is_covered or self.find(sale["id"]) or self.bug == "overspends"):
            return 402, {}
        if self.book(sale["id"], sale["amount"]):
            self.balances[sale["account"]] -= sale["amount"]
        return 200, {}

    def post(self, path, headers, content):
        body = json.loads(content or "{}")
        signature = hmac.new(b"test secret", content, "sha256").hexdigest()
        match path:
            case ["payments"]:
                self.book(headers["Idempotency-Key"], body["amount"])
            case ["accounts"]:
                self.balances[body["id"]] = body["balance"]
            case ["pay"]:
                return self.spend(body)
            case ["baskets"]:
                self.baskets.append((body["external_id"], body["total"]))
                return 201, {"id": len(self.baskets) - 1}
            case ["baskets", number, "checkout"]:
                if not self.book(*self.baskets[int(number)]):
                    return 409, {"error": "already_paid"}
            case ["orders"]:
                self.orders[body["id"]] = body["amount"]
            case ["webhook"] if headers["Signature"] == signature:
                self.book(body["order"], self.orders[body["order"]])
            case _:
                return 400, {}
        return 200, {}

    def get(self, path, query):
        match path:
            case ["payments"]:
                rows = [{"id": id_, "amount": amount} for id_, amount in self.find(query["prefix"])]
                start = int(query.get("cursor", 0))
                end = start + PAGE_SIZE
                cursor = end if end < len(rows) else None
                return 200, {"items": rows[start:end], "next_cursor": cursor}
            case ["accounts", name]:
                return 200, {"balance": self.balances[name]}
            case ["charges" | "paid-orders"]:
                return 200, self.find(query["prefix"])
            case ["orders"]:
                return 200, [{"total": amount} for _, amount in self.find(query["external_id"])]
            case ["credited"]:
                return 200, self.credited
        return 400, {}


@contextmanager
def serving(api):
    """Serve the API on loopback, and yield its address."""
    lock = threading.Lock()

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def do_GET(self):
            self.answer(api.get, dict(parse_qsl(urlsplit(self.path).query)))

        def do_POST(self):
            content = self.rfile.read(int(self.headers["Content-Length"]))
            if api.gate:
                api.gate.wait()
            self.answer(api.post, self.headers, content)

        def answer(self, method, *arguments):
            path = urlsplit(self.path).path.split("/")[1:]
            if path == ["payments"] and self.headers["Authorization"] != f"Bearer {TOKEN}":
                status, body = 401, {}
            else:
                with lock:
                    status, body = method(path, *arguments)
            content = json.dumps(body).encode()
            self.send_response_only(status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

    class Server(ThreadingHTTPServer):
        request_queue_size = 256

    with Server(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.1,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
