//! How many commands may wait for a log entry.

/// Maximum number of commands waiting for an entry. At 30,000 a second this is a backlog of several
/// seconds: later commands are better rejected than delayed past their deadlines.
pub(super) const QUEUED_COMMANDS_MAX: usize = 100_000;

/// Maximum encoded bytes of commands waiting for an entry.
pub(super) const QUEUED_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Whether a queue of this many commands takes no further one, with which it would have this many bytes.
pub(super) fn is_lacking(commands: usize, bytes: usize) -> bool {
    commands >= QUEUED_COMMANDS_MAX || bytes > QUEUED_BYTES_MAX
}
