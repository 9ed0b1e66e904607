"""Clusters for the tests of applications. Production code does not import this package.

`FakeCluster` runs in memory, and `DevCluster` starts a real node. Both have the same controls, and
applications use the real client with both:

    with FakeCluster() as cluster:
        cluster.hold("reports/daily", owner="another host")
        assert not run_report(cluster.client())

With pytest, the fixtures `oarlock_fake` and `oarlock_cluster` provide them. Only the fake can
simulate an outage.
"""

from ._cluster import Cluster
from ._dev import DevCluster
from ._fake import FakeCluster, Outage
from ._fences import in_memory_fences

__all__ = ["Cluster", "DevCluster", "FakeCluster", "Outage", "in_memory_fences"]
