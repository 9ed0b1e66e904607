//! `oarlock freeze`, `thaw` and `freezes`. A freeze blocks new grants, while current holders keep
//! their locks.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};
use oarlock_client::wire::{
    EditFreezeRequest, EditLeaseRequest, Freeze as Shown, FreezeRequest, Freezes, Frozen, TtlMs,
    who,
};
use oarlock_client::{Client, ClientError};
use oarlock_core::limits;
use tokio::time::timeout;

use crate::cli::cluster::caller::Caller;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::freeze_schedule::{self, ScheduleArgs};
use crate::cli::commands::{freeze_apply, renew_release, tables};
use crate::cli::flags::checks;
use crate::cli::flags::checks::lease_id;
use crate::cli::flags::holder::{holder_name, quoted};
use crate::cli::flags::time::{self, ms};
use crate::cli::output::escape::{escape_line, partial_view_note};
use crate::cli::output::time_format::Clock;
use crate::cli::{CliError, note};

/// Maximum time that recording the reason may delay `oarlock thaw --lease`.
const REASON_DEADLINE: Duration = Duration::from_secs(3);
/// Maximum time that fetching the last known freezes may delay an error.
const STALE_DEADLINE: Duration = Duration::from_secs(1);

/// Keep new clients away from a lock, or from all below a prefix
///
/// Holders go on, and requests that wait keep their places. Every refusal names who froze it and why.
///
/// Example: oarlock freeze prod/ --for 2h --reason "database migration"
///
/// Example: oarlock freeze prod/ --every "fri 17:00 to mon 08:00" --zone Europe/Berlin --reason weekend
///
/// Example: oarlock freeze prod/ --edit --for 4h --reason "the migration takes longer"
///
/// Example: oarlock freeze --apply freezes.toml
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("end")))]
pub(crate) struct FreezeArgs {
    /// Name of a lock; with a slash at its end, all below it; / for all locks
    #[arg(value_name = "NAME", required_unless_present = "apply", value_parser = checks::covered)]
    name: Option<String>,
    /// Lift it by itself this long after it began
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
    /// Name that other clients see as the owner of the freeze [env: `OARLOCK_OWNER`]
    #[arg(long)]
    owner: Option<String>,
    /// Freeze as the holder with this name: a repeat changes the freeze in place, and `oarlock thaw --as` lifts it.
    /// `OARLOCK_AS` does not count, so that the end of a pipeline lifts no freeze by surprise
    #[arg(long = "as", id = "as", value_name = "HOLDER", value_parser = holder_name)]
    holder: Option<String>,
    #[command(flatten)]
    plan: ScheduleArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Changing freezes")]
struct ChangeArgs {
    /// Give a freeze in force a new end (--for, --until-lifted) or --reason; without --as or --lease it needs the right
    /// `force`
    #[arg(long, conflicts_with_all = ["except", "owner", "from", "until", "every", "zone"])]
    edit: bool,
    /// With --edit: the lease that `oarlock freeze` printed
    #[arg(long, value_name = "LEASE", requires = "edit", conflicts_with_all = ["as", "token"], value_parser = lease_id)]
    lease: Option<String>,
    /// With --edit: the token of the freeze, if several have the name
    #[arg(long, requires = "edit", conflicts_with = "as")]
    token: Option<u64>,
    /// Make the freezes of this TOML file, and lift those that have left it
    #[arg(long, value_name = "FILE", conflicts_with_all = ["name", "end", "reason", "except", "owner", "as", "from", "zone", "edit"])]
    apply: Option<PathBuf>,
    /// With --apply: check the file and show the changes, without making them
    #[arg(long, requires = "apply", conflicts_with = "name")]
    dry_run: bool,
}

impl FreezeArgs {
    fn for_ms(&self) -> TtlMs {
        match self.span {
            Some(span) => TtlMs::Ms(ms(span)),
            None if self.until_lifted => TtlMs::Forever,
            None => TtlMs::Absent,
        }
    }
}

pub(crate) async fn freeze(globals: &GlobalArgs, freeze: FreezeArgs) -> Result<(), CliError> {
    if let Some(path) = &freeze.change.apply {
        return freeze_apply::apply(globals, path, freeze.change.dry_run).await;
    }
    if freeze.change.edit {
        return edit(globals, freeze).await;
    }
    let mut request = FreezeRequest::default();
    request.for_ms = freeze.for_ms();
    let Caller { owner, holder, .. } = Caller::new(globals, freeze.owner, freeze.holder);
    request.name = freeze.name.unwrap_or_default();
    request.owner = owner.unwrap_or_default();
    request.holder.clone_from(&holder);
    request.reason = freeze.reason;
    request.except = freeze.except;
    let clock = freeze.plan.clock()?;
    if freeze.plan.add_to(&mut request)? {
        let plan = globals.client().plan_freeze(request).await?;
        globals.show(&plan, |plan| freeze_schedule::describe_schedule(plan, &clock));
        return Ok(());
    }
    if request.for_ms == TtlMs::Absent && request.until.is_none() {
        return Err(CliError::usage(
            "say when the freeze ends: --for TIME, --until-lifted, --until TIME or --every WHEN",
        ));
    }
    let frozen = globals.client().freeze(request).await?;
    globals.show(&frozen, |frozen| describe_frozen(globals, frozen, holder.as_deref(), &clock));
    Ok(())
}

async fn edit(globals: &GlobalArgs, freeze: FreezeArgs) -> Result<(), CliError> {
    let for_ms = freeze.for_ms();
    if for_ms == TtlMs::Absent && freeze.reason.is_none() {
        return Err(CliError::usage("--edit needs --for, --until-lifted or --reason"));
    }
    let client = globals.client();
    let name = freeze.name.unwrap_or_default();
    let own = match &freeze.holder {
        Some(holder) => Some(lease_of(&client, holder, &name).await?),
        None => freeze.change.lease,
    };
    if let Some(lease_id) = own {
        let mut request = EditLeaseRequest::default();
        request.for_ms = for_ms;
        request.reason = freeze.reason;
        let lease = client.edit_lease(&lease_id, request).await?;
        globals.show(&lease, |lease| headline(&lease.lock, lease.remaining_ms, &Clock::local()));
        return Ok(());
    }
    let mut request = EditFreezeRequest::default();
    request.name = name;
    request.token = freeze.change.token;
    request.for_ms = for_ms;
    request.reason = freeze.reason;
    globals.show(&client.edit_freeze(request).await.map_err(by_name)?, line);
    Ok(())
}

/// Adds advice to the rejection of a request that identified a freeze by name.
fn by_name(error: ClientError) -> CliError {
    let failure = CliError::from(error);
    let advice = match failure.kind() {
        Some("forbidden") => {
            "your own freeze needs no such right: name it with --lease, or with --as if you froze with it"
        }
        Some("bad-request") if failure.text.contains("`token`") => "name it with --token",
        Some(_) | None => return failure,
    };
    let text = format!("{}; {advice}", failure.text);
    failure.with_message(text)
}

/// Returns the id of the lease with which a holder freezes `name`.
async fn lease_of(client: &Client, holder: &str, name: &str) -> Result<String, CliError> {
    let mut leases = client.holder(holder).inspect().await?.into_iter().flat_map(|it| it.leases);
    let found = leases.find(|it| it.freeze.as_deref() == Some(name)).ok_or_else(|| {
        CliError::refused(format!("{holder} has no freeze of {name}; `oarlock freezes` shows all"))
    })?;
    Ok(found.lease.lease_id)
}

fn headline(name: &str, ends_in_ms: Option<u64>, clock: &Clock) -> String {
    format!("{name} is frozen {}\n", clock.until_lifted(ends_in_ms))
}

fn describe_frozen(
    globals: &GlobalArgs,
    frozen: &Frozen,
    holder: Option<&str>,
    clock: &Clock,
) -> String {
    let mut text = headline(&frozen.name, frozen.ends_in_ms, clock);
    let running = frozen
        .running
        .iter()
        .map(|it| format!("{} ({})", it.lock, globals.who(&it.holder.owner, &it.holder.metadata)))
        .collect::<Vec<_>>()
        .join(", ");
    if !running.is_empty() {
        let _ = writeln!(text, "  still held: {}", escape_line(&running));
    }
    let lease = &frozen.lease_id;
    let which = match holder {
        Some(holder) => format!("{} --as {}", quoted(&frozen.name), quoted(holder)),
        None => format!("--lease {lease}"),
    };
    let _ = writeln!(text, "  lift it: oarlock thaw {which}");
    let _ =
        writeln!(text, "  take a lock all the same: oarlock run LOCK --under {lease} -- COMMAND");
    text
}

/// Lift a freeze: your own by its lease or with --as, or that of others with a reason
///
/// Example: oarlock thaw prod/ --reason "the migration is done"
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("which").required(true)), group(ArgGroup::new("why")))]
pub(crate) struct ThawArgs {
    /// What is frozen, exactly as it was named; without --as it needs the right `force`
    #[arg(value_name = "NAME", group = "which", requires = "why", value_parser = checks::covered)]
    name: Option<String>,
    /// Why you lift it, for the history and the notices
    #[arg(long, value_name = "TEXT", group = "why")]
    reason: Option<String>,
    /// Lift only the freeze that `oarlock freeze --as` made for this holder
    #[arg(long = "as", value_name = "HOLDER", group = "why", conflicts_with_all = ["lease", "plan"], value_parser = holder_name)]
    holder: Option<String>,
    /// The lease that `oarlock freeze` printed
    #[arg(long, value_name = "LEASE", group = "which", value_parser = lease_id)]
    lease: Option<String>,
    /// A planned freeze, as `oarlock freezes` shows it: removes the plan, and lifts the freeze if it is in force
    #[arg(long, value_name = "PLAN", group = "which")]
    plan: Option<String>,
}

pub(crate) async fn thaw(globals: &GlobalArgs, thaw: ThawArgs) -> Result<(), CliError> {
    let client = globals.client();
    if let Some(plan) = thaw.plan {
        let removed = client.remove_plan(&plan).await?;
        globals.show(&removed, |it| format!("the planned freeze {} is removed\n", it.plan));
        return Ok(());
    }
    let Some(name) = thaw.name else {
        let lease_id = thaw.lease.unwrap_or_default();
        if let Some(reason) = thaw.reason {
            add_reason(&client, &lease_id, reason).await;
        }
        let released = client.release(&lease_id).await?;
        globals.show(&released, |it| format!("{} is no longer frozen by you\n", it.lock));
        return Ok(());
    };
    if let Some(holder) = thaw.holder {
        let lifted = client.holder(holder).lift(&name).await?;
        globals.show(&lifted, |lifted| renew_release::released(globals, lifted));
        return Ok(());
    }
    let reason = thaw.reason.unwrap_or_default();
    let lifted = client.lift_freezes(&name, &reason).await.map_err(by_name)?;
    globals.show(&lifted, |it| match it.lifted {
        0 => format!("{} was not frozen; `oarlock freezes` shows what is\n", it.name),
        1 => format!("{} is no longer frozen\n", it.name),
        more => format!("{} is no longer frozen; {more} freezes ended\n", it.name),
    });
    Ok(())
}

/// Records the reason on the freeze before it is lifted, because a release has no reason field. The
/// freeze is lifted even if this fails.
async fn add_reason(client: &Client, lease_id: &str, reason: String) {
    let mut request = EditLeaseRequest::default();
    request.reason = Some(reason);
    if !matches!(timeout(REASON_DEADLINE, client.edit_lease(lease_id, request)).await, Ok(Ok(_))) {
        note("oarlock: the cluster did not record --reason");
    }
}

/// Show what is frozen, by whom and why
#[derive(Debug, Args)]
pub(crate) struct FreezesArgs {
    /// Show only what is frozen below this name
    #[arg(default_value = "")]
    prefix: String,
}

pub(crate) async fn list(globals: &GlobalArgs, list: FreezesArgs) -> Result<(), CliError> {
    let prefix = list.prefix.as_str();
    let is_above = |name: &str| name == "/" || name.ends_with('/') && prefix.starts_with(name);
    let concerns = |name: &str| is_above(name) || name.starts_with(prefix);
    let client = globals.client();
    let mut freezes = match client.freezes("").await {
        Ok(freezes) => freezes,
        Err(error) => return Err(with_last_known(&client, error.into(), concerns).await),
    };
    freezes.freezes.retain(|freeze| concerns(&freeze.name));
    freezes.plans.retain(|plan| concerns(&plan.name));
    globals.draw(&freezes, tables::freezes, |Freezes { freezes, plans, only, .. }| {
        let frozen = match (freezes.as_slice(), only.as_slice()) {
            ([], []) => "nothing is frozen\n".to_owned(),
            ([], _) => "no freeze concerns the names that you may see\n".to_owned(),
            (freezes, _) => freezes.iter().map(line).collect(),
        };
        let planned: String = plans.iter().map(freeze_schedule::line).collect();
        frozen + &planned + &partial_view_note(only)
    });
    Ok(())
}

/// Appends the freezes from a stale read to the error. The command still fails, because stale state
/// may be missing a freeze.
async fn with_last_known(
    client: &Client,
    failure: CliError,
    concerns: impl Fn(&str) -> bool,
) -> CliError {
    let Ok(Ok(old)) = timeout(STALE_DEADLINE, client.stale_freezes("")).await else {
        return failure;
    };
    let concerned = old.freezes.iter().filter(|freeze| concerns(&freeze.name));
    let lines: String =
        concerned.map(|freeze| "  last known: ".to_owned() + &line(freeze)).collect();
    let text = format!("{}\n{lines}", failure.text);
    failure.with_message(text.trim_end())
}

fn line(freeze: &Shown) -> String {
    let end = Clock::local().until_lifted(freeze.ends_in_ms);
    let reason = freeze.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default();
    let open = freeze.except.join(", ");
    let except = if open.is_empty() { open } else { format!(", except {open}") };
    let text = format!(
        "{}{except}  by {}, {end}{reason}",
        freeze.name,
        who(&freeze.owner, &freeze.metadata)
    );
    format!("{}\n", escape_line(&text))
}
