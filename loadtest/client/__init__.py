"""What the test tools add to `kessai_client`: histories, traffic profiles and receipts."""

import loadtest.compat.modules.routing  # noqa: F401 - adds released method names to Directory
