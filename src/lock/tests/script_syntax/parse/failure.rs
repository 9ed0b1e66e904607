//! Parses the commands for work that has failed.

use oarlock_core::command::{Failure, ReleaseKept, ReportFailure};
use oarlock_core::ids::{AccountId, LeaseId, Reason, RequestId};

use super::{Words, name, number};

/// Parses `fail 1 2 stopped=yes keep=yes reason=why`. Each argument is a lease id.
pub(super) fn report(words: &mut Words) -> ReportFailure {
    let is_stopped = words.take("stopped").is_some();
    ReportFailure {
        lease_ids: words.plain.iter().skip(1).map(|id| LeaseId(number(id))).collect(),
        failure: if is_stopped { Failure::Stopped } else { Failure::Failed },
        reason: Reason::new(words.take("reason").unwrap_or("broken")).expect("the reason is valid"),
        keeps_locks: words.take("keep").is_some(),
    }
}

/// Parses `release-kept db request=1`, with `identity=7` for the leases of account 7.
pub(super) fn release_kept(words: &mut Words) -> ReleaseKept {
    ReleaseKept {
        name: name(words.plain(1)),
        identity: words.take("identity").map(|id| AccountId(number(id))),
        request_id: RequestId(number(words.take("request").expect("a request id"))),
    }
}
