"""The client library: `from kessai_client import Client`. `api` lists the public names.

`client` and `aio` are the journaled API, over the operations in `session`; `gateway` is the API
without a journal, over those in `stateless`. Both run on a `connection`, route their calls with
`cluster`, and leave each verdict to `outcomes`. Below that, `retry`, `endpoints` and `call` decide
on retries without I/O, and `transport` and `journal` do the I/O.

`system` is no part of the client. It has the classes with which a user describes their own system.

The public names load on first use, so that importing a module without I/O does not import gRPC.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from kessai_client.installation import warn_if_installed_twice

if TYPE_CHECKING:
    from kessai_client.api import *  # noqa: F403
else:

    def __getattr__(name: str) -> object:
        """Import a public name from `kessai_client.api` on first use."""
        # Python also looks here for a submodule before it imports one, so not every name may load.
        if name == "__all__" or name[:1].isupper() or name.startswith("new_"):
            api = import_module("kessai_client.api")
            if hasattr(api, name):
                return getattr(api, name)
        raise AttributeError(f"module 'kessai_client' has no attribute {name!r}")

    def __dir__() -> list[str]:
        return [*globals(), *__getattr__("__all__")]


warn_if_installed_twice()
