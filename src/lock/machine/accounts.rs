//! Operations on accounts. A rule charges what it has created. The operation that removes an item
//! also discharges it.

use crate::machine::Machine;
use crate::state::quota_usage::{Accounts, QuotaItem, Usage};
use crate::state::row_key::RowKey;
use crate::state::tables::Tables;
use crate::types::ids::AccountId;

impl Machine {
    /// Charges an item that exists to an account, unless it is already charged.
    pub(crate) fn charge(&mut self, item: QuotaItem, account: AccountId) {
        let key = RowKey::account_of(&item);
        let amount = usage_of(&self.table, &item);
        if self.accounts.charge(item, amount, account) {
            self.dirty.created(key);
        }
    }

    /// Removes an item from its account and returns that account, or `None` if it was not charged.
    /// A lease must still exist.
    pub(super) fn discharge(&mut self, item: &QuotaItem) -> Option<AccountId> {
        let account = self.accounts.discharge(item, || usage_of(&self.table, item))?;
        self.dirty.deleted(RowKey::account_of(item));
        Some(account)
    }

    /// Returns the account that an item is charged to.
    pub(crate) fn charged_to(&self, item: &QuotaItem) -> Option<AccountId> {
        self.accounts.charged.get(item).copied()
    }

    /// Derives the usage of all accounts from the charged items.
    pub(crate) fn recount(
        &self,
        charges: impl Iterator<Item = (QuotaItem, AccountId)>,
    ) -> Accounts {
        let mut accounts = Accounts::default();
        for (item, account) in charges {
            let amount = usage_of(&self.table, &item);
            accounts.charge(item, amount, account);
        }

        // The eviction order also includes the build numbers that are charged to nobody.
        for (retained_until, sequence) in self.deadlines.builds() {
            let account = accounts.charged.get(&QuotaItem::Build(sequence.clone())).copied();
            accounts.builds.insert(account, *retained_until, sequence);
        }
        accounts
    }
}

fn usage_of(table: &Tables, item: &QuotaItem) -> Usage {
    let QuotaItem::Lease(lease_id) = item else { return Usage::of(item, None) };
    Usage::of(item, table.leases.get(lease_id).map(|entry| &entry.lease))
}
