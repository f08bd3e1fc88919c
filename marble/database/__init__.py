"""Databases and tables: the same classes over an embedded node and over a cluster. A `Router` carries out their calls.

What carries out their calls is `marble.node.local` in this process and `marble.client.client` from afar.
"""

from marble._core.filters import columns_read, filter_batches
from marble.database.changes import Changes, TablesChanges
from marble.database.consumer import Consumer, ConsumerBatch
from marble.database.database import Database
from marble.database.lease import Lease
from marble.database.read_arguments import Consistency, check_consistency, check_scan
from marble.database.table import Scan, Table
from marble.database.transaction import Transaction

__all__ = [
    "Changes",
    "Consistency",
    "Consumer",
    "ConsumerBatch",
    "Database",
    "Lease",
    "Scan",
    "Table",
    "TablesChanges",
    "Transaction",
    "check_consistency",
    "check_scan",
    "columns_read",
    "filter_batches",
]
