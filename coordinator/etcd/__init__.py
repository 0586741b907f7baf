"""The etcd client, which implements `coordinator.keyvalue` over gRPC.

`client` is the asynchronous client. It keeps one `member` connection per endpoint, and `endpoints`
chooses among them. `admin` manages members and users. `external` and `credentials` are for an etcd
that Kessai does not operate.

The client follows these rules:

- Every call has a deadline, and any ambiguous error moves to the next endpoint.
- Streams and writes set `hasleader`.
- A lease is valid from when its renewal was *sent*.
- A watch resumes after the last *delivered* event.
- A transaction with an unknown outcome is read back, never blindly retried.
"""
