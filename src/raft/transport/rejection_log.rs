//! Suppresses duplicate log lines for rejected peers, which retry continually.

use std::collections::BTreeMap;

use oarlock_text::text;

/// Maximum number of tracked hosts. The table is cleared when it is full.
const HOSTS_MAX: usize = 256;

/// The latest reason for which the peer listener rejected each remote host. Rejected peers retry
/// continually, so it is used to suppress duplicate log lines.
#[derive(Default)]
pub(super) struct RejectionLog(BTreeMap<String, String>);

impl RejectionLog {
    /// Records a rejection. Returns whether the reason differs from the last one for the host of
    /// `remote_address`. The port is ignored, because each connection has another one.
    pub(super) fn is_new(&mut self, remote_address: &str, reason: &str) -> bool {
        let host = text::host(remote_address);
        if self.0.get(host).is_some_and(|last_reason| last_reason == reason) {
            return false;
        }

        if self.0.len() >= HOSTS_MAX {
            self.0.clear();
        }
        self.0.insert(host.to_owned(), reason.to_owned());
        true
    }
}
