//! `oarlock freeze --apply`: reconciles the cluster's freezes with a file.
//!
//! The file, the caller's permissions and the limits are checked before the first change, and a
//! dry run stops after these checks. New freezes are created before old ones are lifted, so renaming
//! an entry leaves no gap. A run that fails halfway can be retried.

use std::collections::BTreeSet;
use std::path::Path;

use jiff::Timestamp;
use oarlock_client::wire::{Freezes, HOLDER_KEY};
use oarlock_client::{Client, ClientError};
use serde::Serialize;

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::freezes::file::{self, FileEntry, FreezeFile};
use crate::cli::commands::freezes::pacing::paced;
use crate::cli::commands::freezes::preflight;
use crate::cli::commands::freezes::scope::warn_of_missing_slash;
use crate::cli::output::escape::escape_line;

/// The changes that the command made, or would make in a dry run.
#[derive(Serialize)]
struct ApplyReport {
    dry_run: bool,
    changes: Vec<FreezeChange>,
}

/// One line in the report of `oarlock freeze --apply`: the action for one freeze when the cluster
/// is reconciled with a freeze file.
#[derive(Serialize)]
struct FreezeChange {
    /// `frozen`, `planned`, `over` or `lifted`.
    action: &'static str,
    name: String,
    #[serde(rename = "as")]
    holder: String,
    /// The id of the scheduled freeze to remove.
    #[serde(skip)]
    plan: Option<String>,
}

/// The holder, the frozen name, and whether the freeze is scheduled. Applying an entry updates the
/// freeze with the same key instead of creating another one.
type FreezeKey<'a> = (&'a str, &'a str, bool);

impl FreezeChange {
    fn key(&self) -> FreezeKey<'_> {
        (&self.holder, &self.name, self.plan.is_some())
    }
}

fn key_of(entry: &FileEntry) -> FreezeKey<'_> {
    (&entry.holder, &entry.request.name, entry.is_plan())
}

pub(super) async fn apply(
    globals: &GlobalArgs,
    path: &Path,
    dry_run: bool,
) -> Result<(), CliError> {
    let wrong = |why: String| CliError::usage(escape_line(&format!("{}: {why}", path.display())));
    let bytes = std::fs::read(path).map_err(|error| wrong(error.to_string()))?;
    let file = file::read(&bytes, Timestamp::now()).map_err(wrong)?;
    let client = globals.client();
    let existing = existing_entries(&client, &file).await?;
    let wanted = || file.entries.iter().filter(|entry| !entry.is_over);
    let existing_keys: BTreeSet<_> = existing.iter().map(FreezeChange::key).collect();
    let wanted_keys: BTreeSet<_> = wanted().map(key_of).collect();
    let added: Vec<&FileEntry> =
        wanted().filter(|entry| !existing_keys.contains(&key_of(entry))).collect();
    let left: Vec<FreezeChange> =
        existing.into_iter().filter(|old| !wanted_keys.contains(&old.key())).collect();
    // Lifting a freeze needs the same permission as creating it. Removing a schedule does not.
    let lifted = left.iter().filter(|old| old.plan.is_none()).map(|old| (&old.holder, &old.name));
    let scopes: Vec<_> = wanted().map(|it| (&it.holder, &it.request.name)).chain(lifted).collect();
    preflight::check(&client, &scopes, &added).await?;
    if !dry_run {
        for entry in wanted() {
            paced(|| make(&client, entry))
                .await
                .map_err(|error| partial_failure(&entry.holder, error))?;
        }
        for old in &left {
            paced(|| lift(&client, old))
                .await
                .map_err(|error| partial_failure(&old.holder, error))?;
        }
    }
    let changes = file.entries.iter().map(made).chain(left).collect();
    globals.show(&ApplyReport { dry_run, changes }, human_readable);
    let names = wanted().flat_map(|it| it.request.except.iter().chain([&it.request.name]));
    warn_of_missing_slash(&client, &names.cloned().collect::<Vec<_>>()).await;
    Ok(())
}

/// Returns the scheduled and active freezes that an earlier version of the file created, each as
/// the change that would lift it. Freezes of other identities belong to other files, even if they
/// have the same `as`.
async fn existing_entries(
    client: &Client,
    file: &FreezeFile,
) -> Result<Vec<FreezeChange>, CliError> {
    let Freezes { freezes, plans, .. } = paced(|| client.freezes("")).await?;
    let mut existing = Vec::new();
    for plan in plans.into_iter().filter(|plan| plan.own) {
        let Some(holder) = plan.holder.filter(|it| it.starts_with(&file.prefix)) else { continue };
        existing.push(FreezeChange {
            action: "lifted",
            name: plan.name,
            holder,
            plan: Some(plan.plan),
        });
    }
    // The metadata contains only the holder name. Inspecting the holder shows which freezes belong
    // to this credential and do not come from a schedule.
    let named = freezes.iter().filter_map(|freeze| freeze.metadata.get(HOLDER_KEY));
    let holders: BTreeSet<&String> = named.filter(|it| it.starts_with(&file.prefix)).collect();
    for holder in holders {
        let named_holder = client.holder(holder);
        let leases = paced(|| named_holder.inspect()).await?.into_iter().flat_map(|it| it.leases);
        for name in leases.filter_map(|it| it.freeze) {
            existing.push(FreezeChange {
                action: "lifted",
                name,
                holder: holder.clone(),
                plan: None,
            });
        }
    }
    Ok(existing)
}

async fn make(client: &Client, entry: &FileEntry) -> Result<(), ClientError> {
    let request = entry.request.clone();
    if entry.is_plan() {
        client.plan_freeze(request).await.map(drop)
    } else {
        client.freeze(request).await.map(drop)
    }
}

async fn lift(client: &Client, old: &FreezeChange) -> Result<(), ClientError> {
    match &old.plan {
        Some(plan) => client.remove_plan(plan).await.map(drop),
        None => client.holder(&old.holder).lift(&old.name).await.map(drop),
    }
}

fn partial_failure(holder: &str, error: ClientError) -> CliError {
    let failure = CliError::from(error);
    let text = format!(
        "{holder}: {}; the file may be partially applied, so apply it again",
        failure.message
    );
    failure.with_message(text)
}

fn made(entry: &FileEntry) -> FreezeChange {
    let action = match (entry.is_over, entry.is_plan()) {
        (true, _) => "over",
        (false, true) => "planned",
        (false, false) => "frozen",
    };
    FreezeChange {
        action,
        name: entry.request.name.clone(),
        holder: entry.holder.clone(),
        plan: None,
    }
}

fn human_readable(report: &ApplyReport) -> String {
    let line = |it: &FreezeChange| format!("{:<8} {}  ({})\n", it.action, it.name, it.holder);
    let lines: String = report.changes.iter().map(line).collect();
    match (lines.is_empty(), report.dry_run) {
        (true, _) => {
            "no changes: the file defines no freezes, and there are none to lift\n".to_owned()
        }
        (false, true) => lines + "dry run: nothing was changed\n",
        (false, false) => lines,
    }
}
