"""The conditions of a healthy cluster on an imperfect network, disk or host."""

from dataclasses import dataclass

LEADER, FOLLOWER, HAPROXY = "leader", "follower", "haproxy"
#: The places to which clients connect.
PLACES = (LEADER, FOLLOWER, HAPROXY)

#: A stalled node stops for this long in each period. That is too short for an election, or for
#: HAProxy to mark the node down.
STALL_S, STALL_PERIOD_S = 0.3, 1.0


@dataclass(frozen=True)
class Condition:
    """The delays that both clusters get during a round. The clients' own connections have none."""

    name: str
    #: The round trip between the nodes.
    round_trip_ms: int = 0
    #: The limit of a random extra delay in each direction between the nodes.
    jitter_ms: int = 0
    #: The extra time of each sync, at every node.
    sync_ms: int = 0
    #: `LEADER` or `FOLLOWER`, if that node stalls.
    stalled_place: str | None = None


CALM = Condition("calm")

#: The round trips are within the limit of docs/operations/sizing.md. The slow syncs would raise an alert.
CONDITIONS = (
    CALM,
    Condition("latency", round_trip_ms=200),
    Condition("jitter", round_trip_ms=20, jitter_ms=100),
    Condition("slow-syncs", sync_ms=300),
    Condition("leader-stalls", stalled_place=LEADER),
    Condition("follower-stalls", stalled_place=FOLLOWER),
)
