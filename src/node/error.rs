//! Why a node ends.

use std::fmt;
use std::io;

use oarlock_raft::presence::ClusterRefusal;

/// Why a node cannot run; the text says what to do.
#[derive(Debug)]
pub enum NodeError {
    /// It could not start or go on. Another start may succeed.
    Failed(String),
    /// The cluster refuses it at every start.
    Refused(String),
}

impl fmt::Display for NodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Failed(why) | Self::Refused(why)) = self;
        f.write_str(why)
    }
}

impl std::error::Error for NodeError {}

impl From<ClusterRefusal> for NodeError {
    fn from(refusal: ClusterRefusal) -> Self {
        Self::Refused(refusal.0)
    }
}

pub(crate) fn because(what: &str) -> impl FnOnce(io::Error) -> NodeError {
    move |error| {
        let why = format!("{what}: {error}");
        if ClusterRefusal::is_in(&error) { NodeError::Refused(why) } else { NodeError::Failed(why) }
    }
}
