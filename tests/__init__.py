"""Selects the gRPC listener that nodes use (`node/__main__.py`), before any test loads gRPC."""

import os

os.environ["GRPC_EXPERIMENTS"] = "-event_engine_listener"
