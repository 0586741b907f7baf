"""The limit of open files, of which each connection takes one."""

import resource


def raise_file_limit() -> int:
    """Raise this process's limit as far as it may, and return the new one."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    return most
