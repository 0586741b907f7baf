"""The wire protocol: what clients and nodes must agree on.

`settlement.proto` is the terminals' API and `control.proto` the operators'. The `*_pb2*` modules
are generated from them by `proto/build_hook.py` and are never committed. `values`, `keys`,
`services` and `validation` define a valid request, and import neither gRPC nor protobuf.
"""
