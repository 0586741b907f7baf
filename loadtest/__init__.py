"""The client, load generator, drills, checkers and simulator."""

import sys

from loadtest.compat.modules import OldModuleFinder

sys.meta_path.append(OldModuleFinder())
