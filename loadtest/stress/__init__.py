"""High-rate gRPC clients and the overload experiment, shared by benchmarks and drills."""
