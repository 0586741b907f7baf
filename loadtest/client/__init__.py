"""The terminals' requests and histories."""

import loadtest.compat.modules.routing  # noqa: F401 - adds released method names to Directory
