"""The `System` that a user implements, and the terminals' requests and histories."""

import loadtest.compat.modules.routing  # noqa: F401 - adds released method names to Directory
