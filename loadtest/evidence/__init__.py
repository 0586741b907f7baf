"""The files that a run leaves behind, and the figures computed from them."""

from loadtest.compat.modules import evidence_attribute as __getattr__  # noqa: F401
