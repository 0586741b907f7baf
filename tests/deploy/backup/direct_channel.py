"""A gRPC channel that calls a server's handlers directly, for tests with thousands of calls."""

from concurrent.futures import Future
from types import SimpleNamespace


def run_at_once(coroutine):
    """Return the result of a coroutine that never waits."""
    try:
        coroutine.send(None)
    except StopIteration as done:
        return done.value
    raise AssertionError("the handler needs an event loop")


class DirectChannel:
    """Serialises unary calls as a real channel does.

    A handler gets no context, so one that aborts its call fails the test.
    """

    def __init__(self, handlers):
        self.handlers = handlers

    def unary_unary(self, method, request_serializer, response_deserializer, **_):
        def call(request, timeout):
            details = SimpleNamespace(method=method)
            (handler,) = filter(None, (each.service(details) for each in self.handlers))
            received = handler.request_deserializer(request_serializer(request))
            reply = run_at_once(handler.unary_unary(received, None))
            return response_deserializer(handler.response_serializer(reply))

        def future(request, timeout):
            done = Future()
            done.set_result(call(request, timeout))
            return done

        call.future = future
        return call

    def unary_stream(self, method, **_):
        return None
