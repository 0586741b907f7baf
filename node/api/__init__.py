"""The settlement API (docs/api.md), the control API, access control and load shedding.

The entry point is `settlement`, which turns a request into a command for the ledger engine.
Read the modules in a payment's order:

1. `server` builds the gRPC servers. `handshakes` admits new connections, and `rpc` receives calls.
2. `shedding` decides whether a call is served, waits or is rejected. `access` checks the caller's
   certificate and rate limit.
3. `settlement` submits the command and waits for its receipt. `messages` converts both from and to
   protobuf, and `errors` maps a failure to a status.
4. `forwarding` relays a call from a follower to the leader.

`control` serves operators, with `backup`, `held`, `retention` and `sales`. `health` and `http`
answer health checks, and `http` also serves the metrics.
"""
