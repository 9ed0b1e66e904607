//! The error with which a node exits.

use std::fmt;
use std::io;

use oarlock_raft::startup::peer_check::NodeRejectedError;

/// The reason why a node cannot run. The message includes the operator's next step.
#[derive(Debug)]
pub enum NodeError {
    /// The node failed to start or to continue. A restart may succeed.
    Failed(String),
    /// The cluster rejects the node, and a restart will not change that.
    Refused(String),
}

impl fmt::Display for NodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Failed(message) | Self::Refused(message)) = self;
        f.write_str(message)
    }
}

impl std::error::Error for NodeError {}

impl From<NodeRejectedError> for NodeError {
    fn from(rejection: NodeRejectedError) -> Self {
        Self::Refused(rejection.0)
    }
}

/// Returns a function that converts an I/O error to a node error, "cannot `action`: …".
pub(crate) fn context(action: &str) -> impl FnOnce(io::Error) -> NodeError {
    move |error| {
        let message = format!("cannot {action}: {error}");
        if NodeRejectedError::is_in(&error) {
            NodeError::Refused(message)
        } else {
            NodeError::Failed(message)
        }
    }
}
