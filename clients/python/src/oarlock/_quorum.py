"""Evidence that the cluster has lost its quorum, for the messages of failed calls and lost locks.

A node without a leader holds a request for up to 10 s before it responds with `no-leader`. Many
requests end earlier, and the other nodes only refuse the connection, so the error of the last
attempt would not show the cause. The evidence is shared by all requests of a client, because a lock
is lost while its renewal is still in flight.
"""

from __future__ import annotations

_NO_LEADER = "no reachable node has a leader with a quorum"
_SILENCE = "a connected node does not respond, so the cluster may have lost its quorum"


class QuorumHint:
    """The strongest evidence of a lost quorum since a node last served a request."""

    def __init__(self) -> None:
        #: The evidence as a part of a message; empty if there is none.
        self.text = ""

    def record_silence(self) -> None:
        """Records that a request was sent, and has had no timely response."""
        self.text = self.text or _SILENCE

    def record_response(self, status: int, kind: object) -> None:
        """Records the response of a node. `kind` is the type of its error, if any."""
        if kind == "no-leader":
            self.text = _NO_LEADER
        elif status != 504:
            # After a 504, the node has had no response from its leader either.
            self.text = ""
