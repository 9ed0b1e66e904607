//! `oarlock freeze --apply`: makes the freezes of the cluster those of a file.
//!
//! New freezes begin before old ones end, so an entry that is renamed leaves no gap. A run that fails halfway can be
//! repeated.

use std::collections::BTreeSet;
use std::path::Path;

use jiff::Timestamp;
use oarlock_client::wire::{Freezes, HOLDER_KEY};
use oarlock_client::{Client, ClientError};
use serde::Serialize;

use crate::cli::Failure;
use crate::cli::cluster::global_args::Target;
use crate::cli::commands::freeze_file::{self, FileEntry, FreezeFile};
use crate::cli::output::escape::in_one_line;

/// What the command did, or would do.
#[derive(Serialize)]
struct ApplyReport {
    dry_run: bool,
    changes: Vec<FreezeChange>,
}

#[derive(Serialize)]
struct FreezeChange {
    /// `frozen`, `planned`, `over` or `lifted`.
    action: &'static str,
    name: String,
    #[serde(rename = "as")]
    holder: String,
    /// The plan to remove.
    #[serde(skip)]
    plan: Option<String>,
}

pub(super) async fn apply(target: &Target, path: &Path, dry_run: bool) -> Result<(), Failure> {
    let wrong = |why: String| Failure::usage(in_one_line(&format!("{}: {why}", path.display())));
    let bytes = std::fs::read(path).map_err(|error| wrong(error.to_string()))?;
    let file = freeze_file::read(&bytes, Timestamp::now()).map_err(wrong)?;
    let client = target.client();
    let left = left_the_file(&client, &file).await?;
    if !dry_run {
        for entry in file.entries.iter().filter(|entry| !entry.is_over) {
            make(&client, entry).await.map_err(|error| halfway(&entry.holder, error))?;
        }
        for old in &left {
            lift(&client, old).await.map_err(|error| halfway(&old.holder, error))?;
        }
    }
    let changes = file.entries.iter().map(made).chain(left).collect();
    target.show(&ApplyReport { dry_run, changes }, for_people);
    Ok(())
}

/// The plans and freezes that an earlier version of the file made, and that this one does not have. Those of other
/// identities belong to other files, whatever their `as`.
async fn left_the_file(client: &Client, file: &FreezeFile) -> Result<Vec<FreezeChange>, Failure> {
    let Freezes { freezes, plans, .. } = client.freezes("").await?;
    let is_wanted = |holder: &str, name: &str, is_plan: bool| {
        let mut in_force = file.entries.iter().filter(|it| !it.is_over && it.is_plan() == is_plan);
        in_force.any(|it| it.holder == holder && it.request.name == name)
    };
    let mut left = Vec::new();
    for plan in plans.into_iter().filter(|plan| plan.own) {
        let Some(holder) = plan.holder.filter(|it| it.starts_with(&file.prefix)) else { continue };
        if !is_wanted(&holder, &plan.name, true) {
            left.push(FreezeChange {
                action: "lifted",
                name: plan.name,
                holder,
                plan: Some(plan.plan),
            });
        }
    }
    // Metadata show the name alone. Only the holder knows which freezes are those of this identity, and of no plan.
    let named = freezes.iter().filter_map(|freeze| freeze.metadata.get(HOLDER_KEY));
    let holders: BTreeSet<&String> = named.filter(|it| it.starts_with(&file.prefix)).collect();
    for holder in holders {
        let leases = client.holder(holder).inspect().await?.into_iter().flat_map(|it| it.leases);
        for name in leases.filter_map(|it| it.freeze).filter(|it| !is_wanted(holder, it, false)) {
            left.push(FreezeChange { action: "lifted", name, holder: holder.clone(), plan: None });
        }
    }
    Ok(left)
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

fn halfway(holder: &str, error: ClientError) -> Failure {
    let failure = Failure::from(error);
    let text =
        format!("{holder}: {}; the file may be applied in part, so apply it again", failure.text);
    failure.saying(text)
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

fn for_people(report: &ApplyReport) -> String {
    let line = |it: &FreezeChange| format!("{:<8} {}  ({})\n", it.action, it.name, it.holder);
    let lines: String = report.changes.iter().map(line).collect();
    match (lines.is_empty(), report.dry_run) {
        (true, _) => "the file has no freezes, and there is none to lift\n".to_owned(),
        (false, true) => lines + "nothing was changed: this is a dry run\n",
        (false, false) => lines,
    }
}
