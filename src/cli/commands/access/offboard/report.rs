//! The preview and the result of `oarlock offboard`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde::Serialize;

use super::inventory::{Inventory, is_closed, is_in_min_hold};
use super::scope::{KeptIdentities, TERRAFORM_STATES};
use crate::cli::commands::locks::protection::is_in_lock_delay;
use crate::cli::output::escape::escape_line;

/// Maximum number of names that the text shows for one kind of item. JSON has all names.
const NAMES_SHOWN_MAX: usize = 5;

/// What the command removed, or would remove.
#[derive(Serialize)]
pub(super) struct OffboardReport {
    pub(super) dry_run: bool,
    pub(super) prefixes: Vec<String>,
    pub(super) revoked_identities: Vec<String>,
    pub(super) kept_identities: KeptIdentities,
    pub(super) removed: Items,
    pub(super) left: Items,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum ItemKind {
    Waiters,
    HeldLocks,
    MinimumHolds,
    Values,
    TerraformStates,
    ScheduledFreezes,
    Freezes,
    RunningFreezes,
    LockDelays,
    BuildNumbers,
    TickRecords,
}

impl ItemKind {
    fn label(self) -> &'static str {
        match self {
            Self::Waiters => "waiters",
            Self::HeldLocks => "held locks and keys",
            Self::MinimumHolds => "minimum hold times",
            Self::Values => "values",
            Self::TerraformStates => "Terraform states",
            Self::ScheduledFreezes => "scheduled freezes",
            Self::Freezes => "freezes",
            Self::RunningFreezes => "freezes of running commands, which end with these commands",
            Self::LockDelays => "lock-delays, which expire once no job can still be using the lock",
            Self::BuildNumbers => "build numbers, which expire 7 days after their last grant",
            Self::TickRecords => "tick records, which expire one period after their last run",
        }
    }
}

/// The number of items by kind and lock name.
#[derive(Default, Serialize)]
pub(super) struct Items(BTreeMap<ItemKind, BTreeMap<String, u64>>);

impl Items {
    /// Counts everything in the inventory that the command removes.
    pub(super) fn removable(inventory: &Inventory) -> Self {
        let mut items = Self::default();
        for lock in &inventory.locks {
            let name = lock.lock.as_str();

            items.add(ItemKind::Waiters, name, lock.queue_length);
            if is_in_min_hold(lock) {
                items.add(ItemKind::MinimumHolds, name, 1);
            }
            if lock.value.is_some() {
                items.add(ItemKind::Values, name, 1);
            }
            // A Terraform state is stored as held locks. It is counted separately, because the
            // operator has to see each state that is deleted.
            if lock.held && name.starts_with(TERRAFORM_STATES) {
                items.add_terraform_state(name);
            } else if lock.held {
                items.add(ItemKind::HeldLocks, name, 1);
            }
        }

        for schedule in &inventory.schedules {
            items.add(ItemKind::ScheduledFreezes, &schedule.name, 1);
        }
        for freeze in &inventory.freezes {
            items.add(ItemKind::Freezes, &freeze.name, 1);
        }
        items
    }

    /// Adds the records that are left to expire. The API does not show tick records, but they are
    /// the only other reason for which an unused lock is listed.
    pub(super) fn add_expiring(&mut self, inventory: &Inventory) {
        for freeze in &inventory.running_freezes {
            self.add(ItemKind::RunningFreezes, &freeze.name, 1);
        }
        for freeze in &inventory.blocked_freezes {
            self.add(ItemKind::Freezes, &freeze.name, 1);
        }

        for lock in &inventory.locks {
            // The force release of a lease that can expire starts a lock-delay.
            let can_expire = lock.holders.iter().any(|holder| holder.remaining_ms.is_some());
            if can_expire || is_in_lock_delay(lock) {
                self.add(ItemKind::LockDelays, &lock.lock, 1);
            }

            // The record of a tick (a scheduled run of a job) is inferred only if nothing else
            // explains why the lock is listed: a build number, a use, or being closed for a
            // lock-delay or a minimum hold time.
            let is_used = lock.held || lock.queue_length > 0 || lock.value.is_some();
            if lock.newest_build.is_some() {
                self.add(ItemKind::BuildNumbers, &lock.lock, 1);
            } else if !is_used && !is_closed(lock) {
                self.add(ItemKind::TickRecords, &lock.lock, 1);
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn add(&mut self, kind: ItemKind, name: &str, count: u64) {
        // An entry without items would be listed, and make `is_empty` false.
        if count > 0 {
            *self.0.entry(kind).or_default().entry(name.to_owned()).or_default() += count;
        }
    }

    /// Adds the state that a lock stores. A large state counts once, however many chunks it has.
    fn add_terraform_state(&mut self, lock_name: &str) {
        let state_name = match lock_name.split_once("%part-") {
            Some((state_name, _)) => state_name,
            None => lock_name,
        };
        self.0.entry(ItemKind::TerraformStates).or_default().insert(state_name.to_owned(), 1);
    }

    fn write(&self, text: &mut String) {
        for (kind, counts) in &self.0 {
            let _ = writeln!(text, "  {}: {}", kind.label(), counts.values().sum::<u64>());

            // A deleted state cannot be recreated, so the operator has to see each one.
            let names_max =
                if *kind == ItemKind::TerraformStates { usize::MAX } else { NAMES_SHOWN_MAX };
            for name in counts.keys().take(names_max) {
                let _ = writeln!(text, "    {}", escape_line(name));
            }
            if counts.len() > names_max {
                let _ = writeln!(text, "    and {} more names", counts.len() - names_max);
            }
        }
    }
}

/// Formats what offboarding has removed and left or, in a dry run, what it would.
pub(super) fn text(report: &OffboardReport) -> String {
    let OffboardReport { dry_run, prefixes, revoked_identities, kept_identities, removed, left } =
        report;
    let has_removals = !revoked_identities.is_empty() || !removed.is_empty();
    let mut text = format!("Prefixes: {}\n", prefixes.join(" "));

    if !has_removals {
        text += "Nothing to remove.\n";
    } else if *dry_run {
        text += "Would remove:\n";
    } else {
        text += "Removed:\n";
    }
    if !revoked_identities.is_empty() {
        let _ = writeln!(text, "  identities, with all their tokens: {}", revoked_identities.len());
        for name in revoked_identities {
            let _ = writeln!(text, "    {name}");
        }
    }
    removed.write(&mut text);

    if !left.is_empty() {
        text += if *dry_run { "Would be left:\n" } else { "Left:\n" };
        left.write(&mut text);
    }

    if !kept_identities.is_empty() {
        text +=
            "Not revoked, because they also have permissions elsewhere. They keep these here:\n";
    }
    for (name, permissions) in kept_identities {
        let permissions: Vec<&str> = permissions.iter().map(String::as_str).collect();
        let _ = writeln!(text, "  {name}: {}", permissions.join(" "));
    }

    let removes_held_locks = removed.0.contains_key(&ItemKind::HeldLocks);
    if removes_held_locks {
        text += "Running jobs lose these locks, even those of identities that are not revoked.\n\
                 Each lock then stays unavailable for the rest of its TTL, or for its lock-delay.\n\
                 A lock with neither, such as a Terraform lock, becomes free at once.\n";
    }
    if has_removals {
        // Offboarding does not remove sessions, named holders or the history, and `left` does not
        // list them. They can exist without a held lock, so this note follows any removal.
        text += "Sessions and named holders lose these locks, and end when their TTL expires.\n\
                 The history of grants remains until newer grants replace it.\n";
        // The chunks are stored outside the team's prefixes, so the report does not count them.
        if prefixes.iter().any(|prefix| prefix.starts_with("redis/")) {
            text += "The nodes delete the chunks of large Redis values in the background.\n";
        }
        if *dry_run {
            text += "This is a preview: nothing was changed. To remove all this, add --yes.\n";
        }
    }
    text
}
