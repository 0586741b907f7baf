"""The etcd client, which implements `coordinator.keyvalue` over gRPC.

`client` is the asynchronous client. It keeps one `member` connection per endpoint, and `endpoints`
chooses among them. `admin` manages members and users. `external` and `credentials` are for an etcd
that Kessai does not operate.
"""
