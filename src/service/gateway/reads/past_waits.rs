//! Reads the waits that ended without a grant.

use oarlock_core::machine::Machine;
use oarlock_core::query::name_range::NameRange;
use oarlock_core::query::past_waits::{PastWaits, WaitSearch};

use crate::Service;
use crate::access::caller::Caller;
use crate::identity::auth::permission::{Action, Scope};
use crate::read::chunked::GRANTS_PER_CHUNK;
use crate::rpc::error::ServiceError;

/// Maximum size of the waits in one response, which suffices for about 2,000.
const WAITS_BYTES_MAX: usize = 1 << 20;

impl Service {
    /// Returns the waits that ended at `since_wall_ms` or later, as far as the caller may see them.
    pub async fn past_waits(
        &self,
        caller: &Caller,
        scope: NameRange,
        since_wall_ms: u64,
    ) -> Result<PastWaits, ServiceError> {
        let ranges = self.inspectable_ranges(caller, scope)?;
        let search = WaitSearch::new(ranges, since_wall_ms, WAITS_BYTES_MAX);
        let work = self.work.start(caller, None)?;
        let mut found = self.search(&work, search, GRANTS_PER_CHUNK, Machine::search_waits).await?;

        // A multi-lock request may have been blocked at a lock that the caller may not inspect.
        for wait in found.waits.iter_mut().filter(|wait| wait.has_other_locks) {
            wait.blockers.retain(|blocker| {
                let scope = Scope::Name(blocker.name.as_str());
                self.access.check_permission(caller, &[Action::Inspect], scope).is_ok()
            });
        }
        Ok(found)
    }
}
