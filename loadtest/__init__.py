"""The load generator, drills, checkers, simulator and the root command."""

import sys

from loadtest.compat.modules import OldModuleFinder

sys.meta_path.append(OldModuleFinder())
