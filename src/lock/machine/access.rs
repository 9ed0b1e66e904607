//! Read access to the state, for the rules, the queries and the snapshots.

use core::cell::RefMut;

use crate::machine::Machine;
use crate::must_exist::MustExist;
use crate::state::deadlines::Deadlines;
use crate::state::dedup::DedupTable;
use crate::state::history::{EndedGrants, EndedWaits};
use crate::state::lease::Lease;
use crate::state::lock_table::LockTable;
use crate::state::named_holder_table::{NamedHolder, NamedHolders};
use crate::state::overview_index::OverviewIndex;
use crate::state::quota_usage::Accounts;
use crate::state::session_table::Sessions;
use crate::state::system_records::SystemRecords;
use crate::state::tables::{LeaseEntry, Leases, Tables};
use crate::state::thaw_queue::ThawQueue;
use crate::types::ids::LeaseId;
use crate::types::level_rules::Rules;
use crate::types::limits::Limits;

impl Machine {
    /// Returns the rules of the highest level of any applied entry. See [`Rules`] for how they
    /// differ from those of the current entry.
    pub(crate) fn rules(&self) -> Rules {
        Rules::at(self.level)
    }

    pub(crate) fn limits(&self) -> &Limits {
        &self.limits
    }

    pub(crate) fn table(&self) -> &Tables {
        &self.table
    }

    pub(crate) fn locks(&self) -> &LockTable {
        &self.table.locks
    }

    pub(crate) fn leases(&self) -> &Leases {
        &self.table.leases
    }

    pub(crate) fn named_holders(&self) -> &NamedHolders {
        &self.table.named
    }

    pub(crate) fn sessions(&self) -> &Sessions {
        &self.sessions
    }

    pub(crate) fn deadlines(&self) -> &Deadlines {
        &self.deadlines
    }

    pub(crate) fn dedup(&self) -> &DedupTable {
        &self.dedup
    }

    pub(crate) fn history(&self) -> &EndedGrants {
        &self.history
    }

    pub(crate) fn ended_waits(&self) -> &EndedWaits {
        &self.ended_waits
    }

    /// Returns the index for one call of a query. No rule may read it, because it differs between nodes.
    pub(crate) fn overview_index(&self) -> RefMut<'_, OverviewIndex> {
        self.overview_index.open()
    }

    pub(crate) fn records(&self) -> &SystemRecords {
        &self.records
    }

    pub(crate) fn accounts(&self) -> &Accounts {
        &self.accounts
    }

    pub(crate) fn thaws(&self) -> &ThawQueue {
        &self.thaws
    }

    pub(crate) fn value_count(&self) -> usize {
        self.value_count
    }

    pub(crate) fn closed_count(&self) -> usize {
        self.closed_count
    }

    pub(crate) fn build_count(&self) -> usize {
        self.build_count
    }

    pub(crate) fn tick_count(&self) -> usize {
        self.tick_count
    }

    /// Whether any freeze exists. Usually none does, and requests skip all checks for them.
    pub(crate) fn has_freezes(&self) -> bool {
        self.table.locks.freezes > 0
    }

    /// Returns a lease that [must exist](crate::must_exist), for example because its id was just
    /// read from a queue.
    #[inline]
    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn live_lease(&self, lease_id: LeaseId) -> Option<&LeaseEntry> {
        self.table.leases.get(&lease_id).must_exist()
    }

    /// Returns a lease that a group lists. It may be missing: the leases of a granted group end
    /// independently, and the import of a snapshot does not verify the list.
    pub(crate) fn group_member(&self, lease_id: LeaseId) -> Option<&LeaseEntry> {
        self.table.leases.get(&lease_id)
    }

    /// Returns the named holder of a persistent or command-scoped lease, and `None` for any other
    /// lease. The lease may have just ended, because a holder is removed only after the command.
    pub(crate) fn holder_of_lease(&self, lease: &Lease) -> Option<&NamedHolder> {
        self.table.named.get(lease.holder()?).must_exist()
    }
}
