//! How far a restore is, for a user who waits.

/// A step of a restore, which takes long if the state is large.
#[derive(Debug, Clone, Copy)]
pub enum RestoreStep {
    Reading,
    /// The node's log is applied up to this entry.
    Applied {
        index: u64,
        last: u64,
    },
    Written {
        rows: u64,
        of: u64,
    },
}

/// Receives the progress of a restore, very often.
pub type OnProgress<'a> = &'a dyn Fn(RestoreStep);
