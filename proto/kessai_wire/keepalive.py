"""The gRPC options that end a connection whose peer no longer responds."""


def keepalive_options(interval_ms: int, timeout_ms: int) -> tuple[tuple[str, int], ...]:
    """Return the options that ping after `interval_ms` of silence, and wait `timeout_ms`.

    Despite its name, `keepalive_timeout_ms` only sets TCP's user timeout. That never expires while
    a proxy, or the kernel of a hung process, acknowledges the ping. The ping has its own timer.
    """
    return (
        ("grpc.keepalive_time_ms", interval_ms),
        ("grpc.keepalive_timeout_ms", timeout_ms),
        ("grpc.http2.ping_timeout_ms", timeout_ms),
    )
