//! Keeps a client to the cluster that it reached first.
//!
//! An address can lead to another cluster: a wrong entry among the endpoints, a reused IP address,
//! or nodes that have lost their disks. That cluster would grant locks that are held in the
//! client's own. The client therefore sends the first cluster ID that it has received with every
//! request, so that other clusters reject it, and checks the ID of every response.
//!
//! The client never changes its cluster. It cannot tell a replacement from an outage during which a
//! foreign node responds, and using that node would give two holders. Such a response is only a failed
//! attempt, and a call that ends with nothing else tells the operator to restart the program.

use std::fmt;
use std::sync::{Mutex, MutexGuard, PoisonError};

use hyper::HeaderMap;

use crate::cause::{Cause, Reason};
use crate::wire::ClusterId;

const RESTART_ADVICE: &str = "if the cluster was replaced, restart this program";

/// The client's attachment to one cluster, and to the clusters that are restored from it.
#[derive(Debug, Default)]
pub(crate) struct ClusterBinding {
    // The standard mutex: it is never held across an await.
    state: Mutex<BindingState>,
}

#[derive(Debug, Default)]
struct BindingState {
    /// `None` until a node has sent an ID. `oarlock dev` and fakes never do.
    id: Option<ClusterId>,
    has_reached_node: bool,
    /// The last response of another cluster, unless the client's own has responded since.
    last_foreign: Option<ForeignCluster>,
}

/// Another cluster than the client's, whose node has responded to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ForeignCluster {
    /// `None` for `oarlock dev`, which rejects a request without sending its own ID.
    id: Option<ClusterId>,
    /// The client's cluster at that time.
    own_id: ClusterId,
}

impl fmt::Display for ForeignCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.id {
            Some(id) => write!(f, "the node belongs to cluster {id}")?,
            None => f.write_str("the node belongs to another cluster")?,
        }
        write!(f, ", but this client uses cluster {}", self.own_id)
    }
}

impl ClusterBinding {
    pub(crate) fn new(id: Option<ClusterId>) -> Self {
        Self { state: Mutex::new(BindingState { id, ..BindingState::default() }) }
    }

    fn state(&self) -> MutexGuard<'_, BindingState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn id(&self) -> Option<ClusterId> {
        self.state().id
    }

    /// Checks the head of a response, and adopts its ID if that is the first one, or belongs to a
    /// restore of the client's cluster. Fails if the response is from another cluster.
    pub(crate) fn check(&self, headers: &HeaderMap) -> Result<(), ForeignCluster> {
        let Some(response_id) = ClusterId::of_response(headers) else { return Ok(()) };

        // A new ID alone does not prove a restore. The node may not have seen the client's ID,
        // because the request was among the first, or because a proxy has dropped the header.
        let mut state = self.state();
        if let Some(own_id) = state.id
            && own_id != response_id
            && !own_id.is_restored_by(headers)
        {
            return Err(state.record_foreign(Some(response_id), own_id));
        }

        state.id = Some(response_id);
        state.record_node_response();
        Ok(())
    }

    /// Records a `wrong-cluster` rejection that has no ID. Returns `None` if the client has no ID
    /// either, so that only a proxy can have added the rejected one.
    pub(crate) fn record_anonymous_rejection(&self) -> Option<ForeignCluster> {
        let mut state = self.state();
        let own_id = state.id?;
        Some(state.record_foreign(None, own_id))
    }

    /// Records a response of a node that has no ID.
    pub(crate) fn record_node_response(&self) {
        self.state().record_node_response();
    }

    /// Whether a node has ever responded, which shows that the endpoints are not simply wrong.
    pub(crate) fn has_reached_node(&self) -> bool {
        self.state().has_reached_node
    }

    /// Names both clusters and the remedy, if another cluster has responded since the last response
    /// of the client's own.
    pub(crate) fn foreign_hint(&self) -> Option<String> {
        Some(format!("{}; {RESTART_ADVICE}", self.state().last_foreign?))
    }

    /// Completes the message of a call that has reached its deadline with [`Self::foreign_hint`].
    pub(crate) fn explain(&self, mut reason: Reason) -> Reason {
        let Some(foreign) = self.state().last_foreign else { return reason };
        if !reason.has_cause(Cause::WrongCluster) {
            reason = reason.reword(|message| format!("{message}; {foreign}"));
        }
        reason
            .reword(|message| format!("{message}; {RESTART_ADVICE}"))
            .with_causes_of(&Reason::new(Cause::ClusterReplaced, foreign.to_string()))
    }
}

impl BindingState {
    fn record_node_response(&mut self) {
        self.has_reached_node = true;
        self.last_foreign = None;
    }

    fn record_foreign(&mut self, id: Option<ClusterId>, own_id: ClusterId) -> ForeignCluster {
        *self.last_foreign.insert(ForeignCluster { id, own_id })
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use hyper::header::HeaderValue;

    use super::*;
    use crate::wire::{CLUSTER_HEADER, RESTORED_FROM_HEADER};

    /// The ID that consists of this digit.
    pub(crate) fn id(digit: u8) -> ClusterId {
        ClusterId::from_digits(&[digit; 32]).expect("the digit is hexadecimal")
    }

    fn head(cluster: u8, restored_from: Option<u8>) -> HeaderMap {
        let value = |digit| HeaderValue::from_bytes(&[digit; 32]).expect("a valid header");
        let mut headers = HeaderMap::new();
        headers.insert(CLUSTER_HEADER, value(cluster));
        headers.extend(restored_from.map(|digit| (RESTORED_FROM_HEADER, value(digit))));
        headers
    }

    #[test]
    fn first_cluster_id_wins() {
        let binding = ClusterBinding::default();
        assert_eq!(binding.check(&head(b'a', None)), Ok(()));
        let foreign = ForeignCluster { id: Some(id(b'b')), own_id: id(b'a') };
        assert_eq!(binding.check(&head(b'b', None)), Err(foreign));
        assert_eq!(binding.id(), Some(id(b'a')));
    }

    #[test]
    fn response_without_cluster_id_keeps_the_id() {
        let binding = ClusterBinding::new(Some(id(b'a')));
        assert_eq!(binding.check(&HeaderMap::new()), Ok(()));
        assert_eq!(binding.id(), Some(id(b'a')));
    }

    #[test]
    fn own_id_may_be_anywhere_in_the_list_of_sources() {
        let mut headers = head(b'd', Some(b'c'));
        let list = HeaderValue::try_from(format!("{}, {}", id(b'b'), id(b'a')));
        headers.append(RESTORED_FROM_HEADER, list.expect("a valid header"));
        assert_eq!(ClusterBinding::new(Some(id(b'a'))).check(&headers), Ok(()));
    }

    #[test]
    fn restore_of_own_cluster_replaces_the_id_and_makes_the_source_foreign() {
        let binding = ClusterBinding::new(Some(id(b'a')));
        assert!(binding.check(&head(b'c', Some(b'b'))).is_err());
        assert_eq!(binding.check(&head(b'c', Some(b'a'))), Ok(()));
        assert_eq!(binding.id(), Some(id(b'c')));
        assert!(binding.check(&head(b'a', None)).is_err());
    }
}
