//! The outages that the in-memory fake can simulate.

use super::table::problem;
use crate::wire::{Fate, Problem};

/// What happens to the requests of the application while it is cut off from the cluster.
///
/// The cluster itself keeps running, so leases expire. Guards lose their locks at their local
/// deadlines, and reads fail with [`ClientError::Unreachable`](crate::ClientError::Unreachable).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Outage {
    /// Writes are not applied, and fail with
    /// [`ClientError::Unreachable`](crate::ClientError::Unreachable).
    Unreachable,
    /// Writes are not applied, and fail with [`ClientError::Unknown`](crate::ClientError::Unknown).
    LostRequests,
    /// Writes are applied, and fail with [`ClientError::Unknown`](crate::ClientError::Unknown).
    LostResponses,
}

/// The response of a node that cannot reach the leader.
pub(super) fn no_leader() -> Box<Problem> {
    problem("no-leader", 503, "the fake cluster simulates an outage".to_owned())
}

/// The response of a node that has forwarded a request, and has received no response.
pub(super) fn unknown_outcome() -> Box<Problem> {
    let detail = "the fake cluster simulates an outage".to_owned();
    let mut problem = problem("unknown-outcome", 504, detail);
    problem.outcome = Fate::Unknown;
    problem
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::testing::TestCluster;
    use crate::wire::AcquireRequest;
    use crate::{Client, ClientError, Options};

    #[tokio::test]
    async fn outage_affects_clients_but_not_controls() {
        let cluster = TestCluster::in_memory();
        let deadline = Duration::from_millis(100);
        let impatient = Client::new(Options { deadline, ..cluster.options() });
        let guard =
            cluster.client().lock("a").ttl(Duration::from_hours(1)).acquire().await.unwrap();

        cluster.start_outage(Outage::Unreachable);
        let result = impatient.acquire("b", AcquireRequest::default()).await;
        assert!(matches!(result, Err(ClientError::Unreachable(_) | ClientError::Unknown(_))));
        cluster.lose("a", "a test").await;
        cluster.hold("a", "anna").await;
        assert_eq!(cluster.held_locks().await, ["a"]);
        assert!(guard.is_held(), "the holder cannot learn of the loss during the outage");

        cluster.end_outage();
        assert!(matches!(guard.release().await, Err(ClientError::Refused(_))));
    }
}
