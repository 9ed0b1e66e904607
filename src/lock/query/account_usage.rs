//! The usage of each account, and the usage that a command would add to it.
//!
//! The state machine enforces the quotas that [`Account`](crate::command::Account) carries. The
//! leader uses these queries for its other checks before it proposes a command, and for reports.

use crate::machine::Machine;
use crate::types::ids::AccountId;

pub use crate::state::quota_usage::AccountUsage;

impl Machine {
    /// Returns the current usage of an account.
    pub fn account_usage(&self, id: AccountId) -> AccountUsage {
        self.accounts().usage_of(id)
    }

    /// Returns the ids of all accounts that use anything. An id may occur twice.
    pub fn account_ids(&self) -> impl Iterator<Item = AccountId> {
        self.accounts().usage.keys().copied().chain(self.accounts().builds.owners())
    }
}
