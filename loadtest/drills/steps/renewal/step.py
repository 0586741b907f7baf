"""The `renewal` drill step."""

from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated

import msgspec

from coordinator.runtime.installation import install_advice
from deploy.clusters import ClusterError
from deploy.inputs.tables.mapping import read_mapping
from deploy.inputs.values import InputError
from loadtest.drills.steps.base import Step, StepContext
from loadtest.runs.watch import DrillFailed
from node.ledger.windows import Window
lazy from deploy.local.processes import ProcessCluster
lazy from deploy.merchants import EXAMPLE, registry_file
lazy from deploy.merchants.registry import Registry
lazy from deploy.operations import service_windows
lazy from deploy.packages import add_extra


class Renewal(Step, frozen=True, tag="renewal"):
    """Register `merchants`, run each of the `windows` now, and check what merchants observe.

    The default files are the shipped example. A window's stops begin `phase_s` apart. With
    `begins_as`, the last window holds a cutover and its rollback. Notices go to a local receiver.
    `map` has the mapping rules or files for `merchants`.
    """

    merchants: str = ""
    windows: str = ""
    phase_s: Annotated[float, msgspec.Meta(ge=2, le=600)] = 10.0
    map: tuple[str, ...] = ()

    def read_files(
        self, warn: Callable[[str], None] = lambda text: None
    ) -> tuple[Registry, list[Window]]:
        """Read the merchant registry and the sorted service windows. Raises `InputError`."""
        path = Path(self.merchants or EXAMPLE / "merchants.csv")
        registry = registry_file.read(path, warn, read_mapping(self.map))
        try:
            schedule = service_windows.read(Path(self.windows or EXAMPLE / "windows.toml"), 1)
        except ClusterError as problem:
            raise InputError(str(problem)) from problem
        if not schedule.windows or not any(each.contacts for each in registry.merchants.values()):
            raise InputError("a rehearsal needs a window, and a merchant with a contact")
        return registry, sorted(schedule.windows, key=lambda each: each.start_ms)

    def __call__(self, context: StepContext) -> None:
        """Rehearse each service window of a system renewal on a temporary cluster."""
        if not isinstance(context.cluster, ProcessCluster):
            raise DrillFailed("a renewal step stops services, so it needs a temporary cluster")
        add_extra("merchants")
        try:
            from loadtest.drills.steps.renewal.rehearsal import RenewalRehearsal
        except ModuleNotFoundError as problem:
            raise DrillFailed(
                f"a renewal step needs the `merchants` extra ({problem}): "
                f"{install_advice('merchants')}"
            ) from problem
        registry, windows = self.read_files()
        with ExitStack() as stack:
            rehearsal = RenewalRehearsal(context, registry, stack)
            for window in windows:
                cut_over = context.rehearsal is not None and window is windows[-1]
                rehearsal.run_night(window, round(self.phase_s * 1000), cut_over=cut_over)
