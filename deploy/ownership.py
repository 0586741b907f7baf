"""Keeps the state directory private, and it and a checkout usable by their owner after sudo.

The launcher also runs it after a failed installation, so it uses only the standard library.
"""

import errno
import os
import shlex
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from deploy.state import IS_CHECKOUT, PROJECT, STATE

_GENERATED: Final = (
    *(".venv", ".*_cache", ".hypothesis", "proto/kessai_wire/*_pb2*"),
    *("__pycache__", "[!.]*/**/__pycache__"),
)


def protect_state(state: Path = STATE) -> None:
    """Create the state directory if needed, and close it to everyone but its owner and root.

    Under sudo, PostgreSQL runs with root's ids but without its privileges. So root's group may
    pass through another user's directory, once root has used it.
    """
    with suppress(OSError):  # a command that needs the directory reports why it cannot write there
        state.mkdir(mode=0o700, parents=True, exist_ok=True)
        if os.geteuid() == 0 and _owner(state):
            os.chown(state, -1, 0)
        found = state.stat()
        is_shared_with_root = found.st_gid == 0 and found.st_uid != 0
        state.chmod(0o710 if is_shared_with_root else 0o700)


def hand_back(state: Path = STATE, project: Path = PROJECT) -> None:
    """Give root's state and generated files to the caller of sudo.

    Nothing happens without sudo, or where that user does not own the directory that contains them.
    """
    try:
        user, group = int(os.environ["SUDO_UID"]), int(os.environ["SUDO_GID"])
    except KeyError, ValueError:
        return
    if os.geteuid() != 0 or user == 0:
        return
    if user in (_owner(state), _owner(state.parent)):
        _transfer(state, 0, (user, group), lambda path: _stays_with_root(path, state))
        if state.exists():
            protect_state(state)  # a cluster that root has started goes on running
    if IS_CHECKOUT and _owner(project) == user:
        for pattern in _GENERATED:
            for path in project.glob(pattern):
                _transfer(path, 0, (user, group))


def take_over(folder: Path) -> None:
    """As root, become the owner of a temporary cluster's folder that another user has.

    PostgreSQL and containers drop root's privileges, and could not read that user's keys.
    """
    if os.geteuid() == 0 and (owner := _owner(folder)):
        _transfer(folder, owner, (0, os.getegid()))


def permission_advice(problem: BaseException | None, state: Path = STATE) -> str:
    """Return the remedy if root's files in the state directory caused `problem`, otherwise ""."""
    while problem is not None and not isinstance(problem, PermissionError):
        problem = problem.__cause__
    if problem is None or problem.errno != errno.EACCES or not problem.filename:
        return ""
    path, state = Path(os.path.realpath(str(problem.filename))), state.resolve()
    for each in (*reversed(path.parents), path):
        if each.is_relative_to(state) and _owner(each) == 0 != os.geteuid():
            command = ["sudo", "chown", "-R", f"{os.geteuid()}:{os.getegid()}", str(each)]
            return (
                f"{each} belongs to root. Use sudo again, or stop what root has started "
                f"and run `{shlex.join(command)}`"
            )
    return ""


def _stays_with_root(path: Path, state: Path) -> bool:
    """Whether `path` holds system images, a cluster from `kessai up`, or a run in progress."""
    if path.parent == state / "runs":
        return any(path.glob("run/*.json"))  # pid files
    return (
        path in (state / "docker", state / "tools/test-hosts") or path.parent == state / "clusters"
    )


def _owner(path: Path) -> int | None:
    """Return the user id of a file's owner; None if the file cannot be seen."""
    try:
        return path.stat().st_uid
    except OSError:
        return None


def _transfer(
    path: Path,
    former: int,
    owner: tuple[int, int],
    is_kept: Callable[[Path], bool] = lambda _: False,
    parent: int | None = None,
) -> None:
    """Give what the user `former` has at and below `path` to `owner`.

    It follows no symbolic link and skips hard links, so it changes no file elsewhere. `parent` is
    a descriptor of the directory that contains `path`.
    """
    name = path if parent is None else path.name
    with suppress(OSError):  # another run has deleted it
        if is_kept(path):
            return
        found = os.stat(name, dir_fd=parent, follow_symlinks=False)
        is_folder = stat.S_ISDIR(found.st_mode)
        if found.st_uid == former and (is_folder or found.st_nlink == 1):
            os.chown(name, *owner, dir_fd=parent, follow_symlinks=False)
        if is_folder:
            folder = os.open(name, os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
            try:
                for child in os.listdir(folder):
                    _transfer(path / child, former, owner, is_kept, folder)
            finally:
                os.close(folder)


if __name__ == "__main__":
    hand_back()
