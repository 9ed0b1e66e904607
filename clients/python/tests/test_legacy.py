"""Pipelines at clusters below feature level 8. The conformance suite has the shared cases."""

from __future__ import annotations

from unittest import mock

from mock_node import problem
from test_faults import WithNodes

from oarlock import Client, Refused, Terms


class Pipeline(WithNodes):
    """`Terms.pipeline` needs feature level 8, and has no older form."""

    terms = Terms(build=7, pipeline="main")

    def test_pipeline_requires_build(self) -> None:
        self.assertRaisesRegex(ValueError, "requires build", Terms, pipeline="main")

    def test_older_cluster_rejects_pipeline_immediately(self) -> None:
        for rejection in (
            problem("not-upgraded", 503, feature_level=7),
            problem("not-upgraded", 503, feature_level=6),
            problem("bad-request", 400, feature_level=7),
            problem("bad-request", 400),
        ):
            node = self.node(mock.Mock(return_value=rejection))
            client = Client(node.endpoint)
            with self.assertRaises(Refused):
                client.once("a", 600, self.fail, terms=self.terms)
            with self.assertRaises(Refused):
                client.holder("b").acquire("a", ttl=60, wait=60, terms=self.terms)
            self.assertEqual({it.body["pipeline"] for it in node.received}, {"main"})
