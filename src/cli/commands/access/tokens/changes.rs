//! Prints the changes that `tokens apply` and `tokens edit` made to identities.

use std::fmt::Write as _;

use oarlock_client::wire::{IdentitiesChanged, IdentityChange, IssuerChanged};
use serde::Serialize;

use super::submit::AccessChanges;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::access::issuers::describe_change;
use crate::cli::flags::warning::warn;

/// The changes that a command made, or would make in a dry run.
#[derive(Serialize)]
struct ChangeReport<'a> {
    dry_run: bool,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    issuers: &'a [IssuerChanged],
    #[serde(flatten)]
    identities: &'a IdentitiesChanged,
}

pub(super) fn show(globals: &GlobalArgs, changes: &AccessChanges, dry_run: bool) {
    let AccessChanges { issuers, identities } = changes;
    globals.show(&ChangeReport { dry_run, issuers, identities }, text);
    for warning in &identities.warnings {
        warn(warning);
    }
}

fn text(report: &ChangeReport<'_>) -> String {
    let mut text: String = report.issuers.iter().map(describe_change).collect();
    for IdentityChange { name, action, details, .. } in &report.identities.changes {
        let _ = writeln!(text, "{action:<7} {name}");
        for detail in details {
            let _ = writeln!(text, "          {detail}");
        }
    }

    if text.is_empty() {
        return "no changes\n".to_owned();
    }
    if report.dry_run {
        text += "dry run: nothing was changed\n";
    }
    text
}
