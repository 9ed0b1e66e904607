//! The preview and the result of `oarlock offboard`.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use serde::Serialize;

use super::inventory::{Inventory, is_delayed};
use super::scope::{KeptIdentities, TERRAFORM_STATES};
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
    LockDelays,
    Values,
    TerraformStates,
    ScheduledFreezes,
    Freezes,
    BuildNumbers,
    TickRecords,
}

impl ItemKind {
    fn label(self) -> &'static str {
        match self {
            Self::Waiters => "waiters",
            Self::HeldLocks => "held locks and keys",
            Self::LockDelays => "lock-delays",
            Self::Values => "values",
            Self::TerraformStates => "Terraform states",
            Self::ScheduledFreezes => "scheduled freezes",
            Self::Freezes => "freezes",
            Self::BuildNumbers => "build numbers, which expire 7 days after their last grant",
            Self::TickRecords => "tick records, which expire one period after their last run",
        }
    }
}

/// The number of items by kind and lock name.
#[derive(Default, Serialize)]
pub(super) struct Items(BTreeMap<ItemKind, BTreeMap<String, u64>>);

impl Items {
    pub(super) fn removable(inventory: &Inventory) -> Self {
        let mut items = Self::default();
        for state in &inventory.locks {
            let lock = &state.lock;
            let name = lock.lock.as_str();
            items.add(ItemKind::Waiters, name, lock.queue_length);
            items.add(ItemKind::LockDelays, name, is_delayed(state).into());
            items.add(ItemKind::Values, name, lock.value.is_some().into());
            if lock.held && name.starts_with(TERRAFORM_STATES) {
                // The chunks of a large state count as that state.
                let state = name.split_once("%part-").map_or(name, |(state, _)| state);
                items.0.entry(ItemKind::TerraformStates).or_default().insert(state.to_owned(), 1);
            } else {
                items.add(ItemKind::HeldLocks, name, lock.held.into());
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

    /// Adds the records that no request can remove. The API does not show tick records, but they
    /// are the only other reason for which an unused lock is listed.
    pub(super) fn add_expiring(&mut self, inventory: &Inventory) {
        for state in &inventory.locks {
            let lock = &state.lock;
            let is_used = lock.held || lock.queue_length > 0 || lock.value.is_some();
            if state.newest_build.is_some() {
                self.add(ItemKind::BuildNumbers, &lock.lock, 1);
            } else if !is_used && !is_delayed(state) {
                self.add(ItemKind::TickRecords, &lock.lock, 1);
            }
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn add(&mut self, kind: ItemKind, name: &str, count: u64) {
        if count > 0 {
            *self.0.entry(kind).or_default().entry(name.to_owned()).or_default() += count;
        }
    }

    fn write(&self, text: &mut String) {
        for (kind, names) in &self.0 {
            let _ = writeln!(text, "  {}: {}", kind.label(), names.values().sum::<u64>());
            // A deleted state cannot be recreated, so the operator has to see each one.
            let shown =
                if *kind == ItemKind::TerraformStates { usize::MAX } else { NAMES_SHOWN_MAX };
            for name in names.keys().take(shown) {
                let _ = writeln!(text, "    {}", escape_line(name));
            }
            if names.len() > shown {
                let _ = writeln!(text, "    and {} more names", names.len() - shown);
            }
        }
    }
}

pub(super) fn text(report: &OffboardReport) -> String {
    let OffboardReport { dry_run, revoked_identities: revoked, removed, left, .. } = report;
    let mut text = format!("Prefixes: {}\n", report.prefixes.join(" "));
    let is_empty = revoked.is_empty() && removed.is_empty();
    text += match (is_empty, dry_run) {
        (true, _) => "Nothing to remove.\n",
        (false, true) => "Would remove:\n",
        (false, false) => "Removed:\n",
    };
    if !revoked.is_empty() {
        let _ = writeln!(text, "  identities, with all their tokens: {}", revoked.len());
        for name in revoked {
            let _ = writeln!(text, "    {name}");
        }
    }
    removed.write(&mut text);
    if !left.is_empty() {
        text += if *dry_run { "Would be left:\n" } else { "Left:\n" };
        left.write(&mut text);
    }
    if !report.kept_identities.is_empty() {
        text +=
            "Not revoked, because they also have permissions elsewhere. They keep these here:\n";
    }
    for (name, rights) in &report.kept_identities {
        let rights: Vec<&str> = rights.iter().map(String::as_str).collect();
        let _ = writeln!(text, "  {name}: {}", rights.join(" "));
    }
    if !is_empty {
        text += "Sessions and named holders lose these locks, and end when their TTL expires.\n\
                 The history of grants remains until newer grants replace it.\n";
    }
    if !is_empty && report.prefixes.iter().any(|it| it.starts_with("redis/")) {
        text += "The nodes delete the chunks of large Redis values in the background.\n";
    }
    if *dry_run && !is_empty {
        text += "This is a preview: nothing was changed. To remove all this, add --yes.\n";
    }
    text
}
