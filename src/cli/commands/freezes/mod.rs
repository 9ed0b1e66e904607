//! `oarlock freeze`, `thaw` and `freezes`. A freeze blocks new grants, while current holders keep
//! their locks.
//!
//! | module | purpose |
//! |---|---|
//! | `schedule` | scheduled and recurring freezes |
//! | `scope` | the warning about a prefix without its trailing slash |
//! | `table` | the terminal output of `oarlock freezes` |
//! | `apply`, `file`, `preflight`, `pacing` | `oarlock freeze --apply` |

mod apply;
mod file;
mod pacing;
mod preflight;
pub(crate) mod schedule;
pub(crate) mod scope;
pub(crate) mod table;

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
use crate::cli::commands::freezes::schedule::ScheduleArgs;
use crate::cli::commands::freezes::scope::warn_of_missing_slash;
use crate::cli::commands::locks::renew_release;
use crate::cli::flags::duration::{self, ms};
use crate::cli::flags::holder::{holder_name, quoted};
use crate::cli::flags::parsers;
use crate::cli::flags::parsers::lease_id;
use crate::cli::output::escape::{escape_line, partial_view_note};
use crate::cli::output::time_format::Clock;
use crate::cli::{CliError, note};

/// Maximum time that recording the reason may delay `oarlock thaw --lease`.
const REASON_DEADLINE: Duration = Duration::from_secs(3);
/// Maximum time that fetching the last known freezes may delay an error.
const STALE_DEADLINE: Duration = Duration::from_secs(1);

/// Block new grants of a lock, or of all locks under a prefix
///
/// Current holders keep their locks, and waiters keep their queue positions. Blocked clients see
/// who created the freeze and why. Lift a freeze with `oarlock thaw`.
///
/// Example: oarlock freeze prod/ --for 2h --reason "database migration"
///
/// Example: oarlock freeze prod/ --every "fri 17:00 to mon 08:00" --zone Europe/Berlin
///
/// Example: oarlock freeze prod/ --edit --for 4h --reason "the migration takes longer"
///
/// Example: oarlock freeze --apply freezes.toml
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("end")))]
pub(crate) struct FreezeArgs {
    /// Lock name, a prefix that ends in a slash, or / for all locks
    #[arg(value_name = "NAME", required_unless_present = "apply", value_parser = parsers::freeze_scope)]
    name: Option<String>,
    /// Lift the freeze automatically this long after it starts
    #[arg(long = "for", value_name = "TIME", group = "end", value_parser = duration::between(limits::MAX_HOLD_MS_MIN, limits::MAX_HOLD_MS_MAX))]
    span: Option<Duration>,
    /// Keep the freeze until `oarlock thaw` lifts it
    #[arg(long, group = "end")]
    until_lifted: bool,
    /// Reason for the freeze, shown to blocked clients
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Exempt this lock or prefix from the freeze. Can be repeated
    #[arg(long, value_name = "NAME", value_parser = parsers::freeze_scope)]
    except: Vec<String>,
    /// Label that other clients see as the owner of the freeze [env: `OARLOCK_OWNER`]
    #[arg(long)]
    owner: Option<String>,
    /// Create the freeze as this named holder. Running the command again then updates the freeze,
    /// and `oarlock thaw --as` lifts it. `OARLOCK_AS` is ignored, so that the end of a pipeline
    /// does not lift a freeze by accident
    #[arg(long = "as", id = "as", value_name = "HOLDER", value_parser = holder_name)]
    holder: Option<String>,
    #[command(flatten)]
    plan: ScheduleArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

// The flags of `oarlock freeze` that edit an active freeze (`--edit`) or reconcile the cluster's
// freezes with a file (`--apply`).
#[derive(Debug, Args)]
#[command(next_help_heading = "Changing freezes")]
struct ChangeArgs {
    /// Change the end (--for, --until-lifted) or the --reason of an active freeze. Requires the
    /// `force` permission unless --as or --lease is given
    #[arg(long, conflicts_with_all = ["except", "owner", "from", "until", "every", "zone"])]
    edit: bool,
    /// With --edit: the lease ID that `oarlock freeze` printed
    #[arg(long, value_name = "LEASE", requires = "edit", conflicts_with_all = ["as", "token"], value_parser = lease_id)]
    lease: Option<String>,
    /// With --edit: the fencing token of the freeze, if multiple freezes have this name
    #[arg(long, requires = "edit", conflicts_with = "as")]
    token: Option<u64>,
    /// Create or update the freezes in this TOML file, and lift those that were removed from it
    #[arg(long, value_name = "FILE", conflicts_with_all = ["name", "end", "reason", "except", "owner", "as", "from", "zone", "edit"])]
    apply: Option<PathBuf>,
    /// With --apply: check the file, permissions and limits, and show the changes without
    /// applying them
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
        return apply::apply(globals, path, freeze.change.dry_run).await;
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
    let client = globals.client();
    let names: Vec<String> = request.except.iter().chain([&request.name]).cloned().collect();
    if freeze.plan.add_to(&mut request)? {
        let plan = client.plan_freeze(request).await?;
        globals.show(&plan, |plan| schedule::describe_schedule(plan, &clock));
        warn_of_missing_slash(&client, &names).await;
        return Ok(());
    }
    if request.for_ms == TtlMs::Absent && request.until.is_none() {
        return Err(CliError::usage(
            "specify when the freeze ends: --for TIME, --until-lifted, --until TIME or --every \
             WHEN",
        ));
    }
    let frozen = client.freeze(request).await?;
    globals.show(&frozen, |frozen| describe_frozen(globals, frozen, holder.as_deref(), &clock));
    warn_of_missing_slash(&client, &names).await;
    Ok(())
}

async fn edit(globals: &GlobalArgs, freeze: FreezeArgs) -> Result<(), CliError> {
    let for_ms = freeze.for_ms();
    if for_ms == TtlMs::Absent && freeze.reason.is_none() {
        return Err(CliError::usage("--edit requires --for, --until-lifted or --reason"));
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
            "your own freeze does not require this permission: select it with --lease, or with \
             --as if you created it with --as"
        }
        Some("bad-request") if failure.message.contains("`token`") => {
            "select the freeze with --token"
        }
        Some(_) | None => return failure,
    };
    let text = format!("{}; {advice}", failure.message);
    failure.with_message(text)
}

/// Returns the id of the lease with which a holder freezes `name`.
async fn lease_of(client: &Client, holder: &str, name: &str) -> Result<String, CliError> {
    let mut leases = client.holder(holder).inspect().await?.into_iter().flat_map(|it| it.leases);
    let found = leases.find(|it| it.freeze.as_deref() == Some(name)).ok_or_else(|| {
        CliError::rejected(format!(
            "{holder} has no freeze of {name}; `oarlock freezes` lists all freezes"
        ))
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
        .map(|running| {
            let holder = &running.holder;
            format!("{} ({})", running.lock, globals.display_name(&holder.owner, &holder.metadata))
        })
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
    let _ = writeln!(text, "  bypass it: oarlock run LOCK --under {lease} -- COMMAND");
    text
}

/// Lift a freeze
///
/// Lift your own freeze with --lease or --as. Lifting the freezes of others requires NAME, --reason
/// and the `force` permission.
///
/// Example: oarlock thaw prod/ --reason "the migration is done"
///
/// Example: oarlock thaw --lease LEASE
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("which").required(true)), group(ArgGroup::new("why")))]
pub(crate) struct ThawArgs {
    /// Frozen lock or prefix, exactly as it was given to `oarlock freeze`
    #[arg(value_name = "NAME", group = "which", requires = "why", value_parser = parsers::freeze_scope)]
    name: Option<String>,
    /// Reason for lifting the freeze, shown in the history and in notifications
    #[arg(long, value_name = "TEXT", group = "why")]
    reason: Option<String>,
    /// Lift only the freeze of this named holder, created with `oarlock freeze --as`
    #[arg(long = "as", value_name = "HOLDER", group = "why", conflicts_with_all = ["lease", "plan"], value_parser = holder_name)]
    holder: Option<String>,
    /// Lift the freeze with this lease ID, as printed by `oarlock freeze`
    #[arg(long, value_name = "LEASE", group = "which", value_parser = lease_id)]
    lease: Option<String>,
    /// Remove the scheduled freeze with this ID, and lift it if it is active. `oarlock freezes`
    /// shows the IDs
    #[arg(long, value_name = "PLAN", group = "which")]
    plan: Option<String>,
}

pub(crate) async fn thaw(globals: &GlobalArgs, thaw: ThawArgs) -> Result<(), CliError> {
    let client = globals.client();
    if let Some(plan) = thaw.plan {
        let removed = client.remove_plan(&plan).await?;
        globals.show(&removed, |it| format!("removed the scheduled freeze {}\n", it.plan));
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
        0 => format!("{} was not frozen; `oarlock freezes` lists all freezes\n", it.name),
        1 => format!("{} is no longer frozen\n", it.name),
        more => format!("{} is no longer frozen; lifted {more} freezes\n", it.name),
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

/// List active and scheduled freezes
///
/// Example: oarlock freezes prod/
#[derive(Debug, Args)]
pub(crate) struct FreezesArgs {
    /// List only freezes that affect locks with this prefix
    #[arg(default_value = "", hide_default_value = true, value_parser = parsers::prefix)]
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
    globals.draw(&freezes, table::draw, |Freezes { freezes, plans, only, .. }| {
        let frozen = match (freezes.as_slice(), only.as_slice()) {
            ([], []) => "nothing is frozen\n".to_owned(),
            ([], _) => "no freezes on the locks that you may inspect\n".to_owned(),
            (freezes, _) => freezes.iter().map(line).collect(),
        };
        let planned: String = plans.iter().map(schedule::line).collect();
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
    let text = format!("{}\n{lines}", failure.message);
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
