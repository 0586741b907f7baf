"""What the test tools add to `kessai_client`: histories and traffic profiles."""

import loadtest.compat.modules.routing  # noqa: F401 - adds released method names to Directory
