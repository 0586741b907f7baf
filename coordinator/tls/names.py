"""The TLS roles, file names and error, for commands that need not load `cryptography`."""

from enum import StrEnum
from typing import Final

CLUSTER_CA: Final = "cluster-ca.pem"
SHOPS_CA: Final = "shops-ca.pem"


class Role(StrEnum):
    """What a certificate authorises its holder to do."""

    NODE = "node"
    COORDINATOR = "coordinator"
    ETCD = "etcd"
    OPERATOR = "operator"
    WATCHER = "watcher"  # monitoring: reads status and metrics
    BACKUP = "backup"  # reads status, the log and snapshots
    GATEWAY = "gateway"  # pays for many terminals: a merchant's concentrator, a load generator
    TERMINAL = "terminal"  # named MERCHANT/TERMINAL
    SALES = "sales"  # the sales site: reads every merchant's transactions
    MERCHANT = "merchant"  # signs in to the sales site


class CertificateError(ValueError):
    """An unusable certificate. The message names the file or holder, and the cause."""
