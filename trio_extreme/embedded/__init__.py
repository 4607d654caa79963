"""An Event Store-compatible node in this process, for demos, development and tests.

    async with open_node() as node, open_connection(node.settings) as conn:
        ...

It keeps its log in memory or in a file, and answers like a real server of the chosen version, limits and errors
included.
"""

from trio_extreme.embedded.cluster.cluster import Cluster, open_cluster
from trio_extreme.embedded.faults import Faults
from trio_extreme.embedded.node import Node, open_node
from trio_extreme.embedded.requests.acl import User
from trio_extreme.embedded.storage.committer import RunSync, run_inline
from trio_extreme.embedded.storage.storage import StorageError
from trio_extreme.embedded.versions import VERSIONS

__all__ = [
    "VERSIONS",
    "Cluster",
    "Faults",
    "Node",
    "RunSync",
    "StorageError",
    "User",
    "open_cluster",
    "open_node",
    "run_inline",
]
