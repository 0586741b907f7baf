"""Load tests, drills, benchmarks, checkers, the simulator and the root command."""

import sys

from loadtest.compat.modules import OldModuleFinder

sys.meta_path.append(OldModuleFinder())
