//! `oarlock freeze`, `thaw` and `freezes`: no new client gets a lock while its holders finish their work.

use std::fmt::Write as _;
use std::time::Duration;

use clap::{ArgGroup, Args};
use oarlock_client::wire::{Freeze as Shown, FreezeRequest, Freezes, Frozen, TtlMs};
use oarlock_core::limits;

use crate::cli::Failure;
use crate::cli::cluster::target::Target;
use crate::cli::commands::plans::{self, OfPlan};
use crate::cli::flags::checks;
use crate::cli::flags::checks::lease_id;
use crate::cli::flags::owner::default_owner;
use crate::cli::flags::time::{self, for_people, ms};
use crate::cli::output::visible::{in_one_line, of_part};

/// Keep new clients away from a lock, or from all below a prefix
///
/// Holders go on, and requests that wait keep their places. Every refusal names who froze it and why.
///
/// Example: oarlock freeze prod/ --for 2h --reason "database migration"
///
/// Example: oarlock freeze prod/ --every "fri 17:00 to mon 08:00" --zone Europe/Berlin --reason weekend
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("end").required(true)))]
pub(crate) struct Freeze {
    /// Name of a lock; with a slash at its end, all below it; / for all locks
    #[arg(value_name = "NAME", value_parser = checks::covered)]
    name: String,
    /// Lift it by itself after this long
    #[arg(long = "for", value_name = "TIME", group = "end", value_parser = time::between(limits::MAX_HOLD_MS_MIN, limits::MAX_HOLD_MS_MAX))]
    span: Option<Duration>,
    /// Keep it until `oarlock thaw`
    #[arg(long, group = "end")]
    until_lifted: bool,
    /// Why you freeze; clients that are refused see it
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Leave this lock, or all below this prefix, open; may be repeated
    #[arg(long, value_name = "NAME", value_parser = checks::covered)]
    except: Vec<String>,
    /// Name that other clients see as the owner of the freeze
    #[arg(long)]
    owner: Option<String>,
    #[command(flatten)]
    plan: OfPlan,
}

pub(crate) async fn freeze(target: &Target, freeze: Freeze) -> Result<(), Failure> {
    let mut request = FreezeRequest::default();
    request.name = freeze.name;
    request.owner = freeze.owner.unwrap_or_else(default_owner);
    request.reason = freeze.reason;
    request.except = freeze.except;
    request.for_ms = match freeze.span {
        Some(span) => TtlMs::Ms(ms(span)),
        None if freeze.until_lifted => TtlMs::Forever,
        None => TtlMs::Absent,
    };
    if freeze.plan.add_to(&mut request)? {
        let plan = target.client().plan_freeze(request).await?;
        target.show(&plan, plans::planned_for_people);
        return Ok(());
    }
    let frozen = target.client().freeze(request).await?;
    target.show(&frozen, frozen_for_people);
    Ok(())
}

fn frozen_for_people(frozen: &Frozen) -> String {
    let end = frozen
        .ends_in_ms
        .map_or_else(|| "until it is lifted".to_owned(), |ms| format!("for {}", for_people(ms)));
    let mut text = format!("{} is frozen {end}\n", frozen.name);
    let running = frozen
        .running
        .iter()
        .map(|it| format!("{} ({})", it.lock, it.holder.owner))
        .collect::<Vec<_>>()
        .join(", ");
    if !running.is_empty() {
        let _ = writeln!(text, "  still held: {}", in_one_line(&running));
    }
    let lease = &frozen.lease_id;
    let _ = writeln!(text, "  lift it: oarlock thaw --lease {lease}");
    let _ =
        writeln!(text, "  take a lock all the same: oarlock run LOCK --under {lease} -- COMMAND");
    text
}

/// Lift a freeze: your own by its lease, or that of others with a reason
///
/// Example: oarlock thaw prod/ --reason "the migration is done"
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("which").required(true)))]
pub(crate) struct Thaw {
    /// What is frozen, exactly as it was named; needs the right `force`
    #[arg(value_name = "NAME", group = "which", requires = "reason", value_parser = checks::covered)]
    name: Option<String>,
    /// Why you lift it, for the audit log
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// The lease that `oarlock freeze` printed
    #[arg(long, value_name = "LEASE", group = "which", value_parser = lease_id)]
    lease: Option<String>,
    /// A planned freeze, as `oarlock freezes` shows it: removes the plan, and lifts the freeze if it is in force
    #[arg(long, value_name = "PLAN", group = "which")]
    plan: Option<String>,
}

pub(crate) async fn thaw(target: &Target, thaw: Thaw) -> Result<(), Failure> {
    let client = target.client();
    if let Some(plan) = thaw.plan {
        let removed = client.remove_plan(&plan).await?;
        target.show(&removed, |it| format!("the planned freeze {} is removed\n", it.plan));
        return Ok(());
    }
    let Some(name) = thaw.name else {
        let released = client.release(&thaw.lease.unwrap_or_default()).await?;
        target.show(&released, |it| format!("{} is no longer frozen by you\n", it.lock));
        return Ok(());
    };
    let lifted = client.lift_freezes(&name, &thaw.reason.unwrap_or_default()).await?;
    target.show(&lifted, |it| match it.lifted {
        0 => format!("{} was not frozen; `oarlock freezes` shows what is\n", it.name),
        1 => format!("{} is no longer frozen\n", it.name),
        more => format!("{} is no longer frozen; {more} freezes ended\n", it.name),
    });
    Ok(())
}

/// Show what is frozen, by whom and why
#[derive(Debug, Args)]
pub(crate) struct ListFreezes {
    /// Show only what is frozen below this name
    #[arg(default_value = "")]
    prefix: String,
}

pub(crate) async fn list(target: &Target, list: ListFreezes) -> Result<(), Failure> {
    let mut freezes = target.client().freezes("").await?;
    let prefix = list.prefix.as_str();
    let is_above = |name: &str| name == "/" || name.ends_with('/') && prefix.starts_with(name);
    let concerns = |name: &str| is_above(name) || name.starts_with(prefix);
    freezes.freezes.retain(|freeze| concerns(&freeze.name));
    freezes.plans.retain(|plan| concerns(&plan.name));
    target.show(&freezes, |Freezes { freezes, plans, only, .. }| {
        let frozen = match (freezes.as_slice(), only.as_slice()) {
            ([], []) => "nothing is frozen\n".to_owned(),
            ([], _) => "no freeze concerns the names that you may see\n".to_owned(),
            (freezes, _) => freezes.iter().map(line).collect(),
        };
        let planned: String = plans.iter().map(plans::line).collect();
        frozen + &planned + &of_part(only)
    });
    Ok(())
}

fn line(freeze: &Shown) -> String {
    let end = freeze.ends_in_ms.map_or_else(
        || "until it is lifted".to_owned(),
        |ms| format!("for {} more", for_people(ms)),
    );
    let reason = freeze.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    let open = freeze.except.join(", ");
    let except = if open.is_empty() { open } else { format!(", except {open}") };
    let text = format!("{}{except}  by {}, {end}{reason}", freeze.name, freeze.owner);
    format!("{}\n", in_one_line(&text))
}
