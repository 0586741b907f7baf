"""The earlier path of `from kessai import System`. The classes are in `kessai_client.system`."""

from kessai_client.system import Commands, Outcome, Payment, Reply, System

__all__ = ["Commands", "Outcome", "Payment", "Reply", "System"]
