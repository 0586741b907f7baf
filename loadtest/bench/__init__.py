"""Benchmarks: throughput, latency and overload behaviour, compared with a no-op gRPC server."""
