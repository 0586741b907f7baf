"""The real write ordering on real files, with a test in place of the store's two threads."""

from node.storage.confirmations import Confirmations
from node.storage.database import Database
from node.storage.ledger_tables import PendingRows
from node.storage.recovery import make_disk
from node.storage.requests import InstallFile
from node.storage.rounds import WriteScheduler
from tests.node.storage.parts import RecordingListener


class _SteppedConfirmations(Confirmations):
    def wait(self):
        """Return at once, so that the writer asks again in its next step."""

    def _wake(self):
        """Leave the choice of the next step to the test."""


class SteppedStore:
    """A new disk. Each call of `step_writer` or `step_confirmer` makes at most one sync."""

    def __init__(self, folder, **options):
        folder.mkdir(exist_ok=True)
        self.database = Database(make_disk(folder))
        self.listener = RecordingListener()
        self.is_idle = True
        self._confirmations = _SteppedConfirmations(self.database)
        self._confirmations.listener = self.listener
        end = self.database.meta.base
        self._scheduler = WriteScheduler(
            self.database, end, 0, lambda: self.is_idle, self._confirmations, **options
        )
        self._queue = []
        self._writer_steps = self._confirmer_steps = iter(())
        self._next_record = None

    def write(self, request):
        self._queue.append(request)

    def install(self, install, file):
        self._queue.append(InstallFile(install, file))

    def apply(self, entry):
        ledger = self._scheduler.ledger
        _, applied = ledger.apply(entry, PendingRows(self.database.rows, ledger.changes))
        self._queue.append(applied)

    def step_writer(self):
        """Run the writer's next step, and return its name, or "" if there is none."""
        step = next(self._writer_steps, None)
        if step is None:
            requests, self._queue = self._queue, []
            self._writer_steps = self._scheduler.work(requests)
            step = next(self._writer_steps, None)
        if step is None:
            return ""
        step()
        return step.func.__name__

    def step_confirmer(self):
        """Choose the next record, or else sync the chosen one. Return whether there was any.

        The writer can thus take steps while a record is on its way to the disk.
        """
        if self._next_record is not None:
            step, self._next_record = self._next_record, None
            step()
            return True
        self._next_record = next(self._confirmer_steps, None)
        if self._next_record is None:
            self._confirmer_steps = self._confirmations.work()
            self._next_record = next(self._confirmer_steps, None)
        return self._next_record is not None

    def finish(self):
        while self.step_writer() or self.step_confirmer():
            self.step_confirmer()

    def close(self):
        self.database.close(tidy=False)
