//! `oarlock freeze`, `thaw` and `freezes`. A freeze blocks new grants, while current holders keep
//! their locks.
//!
//! | module | purpose |
//! |---|---|
//! | `schedule` | scheduled and recurring freezes |
//! | `scope` | the locks that a freeze covers |
//! | `thaw` | `oarlock thaw` |
//! | `table` | the terminal output of `oarlock freezes` |
//! | `apply`, `file`, `preflight`, `pacing` | `oarlock freeze --apply` |

mod apply;
mod file;
mod pacing;
mod preflight;
pub(crate) mod schedule;
pub(crate) mod scope;
pub(crate) mod table;
mod thaw;

use std::fmt::Write as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgGroup, Args};
use oarlock_client::wire::{
    EditFreezeRequest, EditLeaseRequest, Freeze, FreezeRequest, Freezes, Frozen, TtlMs, who,
};
use oarlock_client::{Client, ClientError};
use oarlock_core::acquire_options::BELOW_KEY;
use oarlock_core::limits;
use tokio::time::timeout;

use crate::cli::CliError;
use crate::cli::cluster::caller::Caller;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::freezes::schedule::ScheduleArgs;
use crate::cli::commands::freezes::scope::{format_name, overlaps, warn_unless_below};
use crate::cli::flags::duration::{self, ms};
use crate::cli::flags::holder::{holder_name, quoted};
use crate::cli::flags::parsers;
use crate::cli::flags::parsers::lease_id;
use crate::cli::output::escape::{escape_line, partial_view_note};
use crate::cli::output::time_format::Clock;
pub(crate) use thaw::{ThawArgs, thaw};

/// Maximum time that fetching the last known freezes may delay an error.
const STALE_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Block new grants of a lock and of the locks below it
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
    /// Name of the lock. With a final slash, only the locks below it are frozen. / is all locks
    #[arg(value_name = "NAME", required_unless_present = "apply", value_parser = parsers::freeze_scope)]
    name: Option<String>,
    /// Lift the freeze automatically this long after it starts
    #[arg(long = "for", value_name = "TIME", group = "end", value_parser = duration::between(limits::MAX_HOLD_MS_MIN, limits::MAX_HOLD_MS_MAX))]
    duration: Option<Duration>,
    /// Keep the freeze until `oarlock thaw` lifts it
    #[arg(long, group = "end")]
    until_lifted: bool,
    /// Reason for the freeze, shown to blocked clients
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Exempt this lock and the locks below it. Can be repeated
    #[arg(long, value_name = "NAME", value_parser = parsers::freeze_scope)]
    except: Vec<String>,
    /// Label that other clients see as the owner of the freeze [env: `OARLOCK_OWNER`]
    #[arg(long)]
    owner: Option<String>,
    /// Create the freeze as this named holder. Running the command again then updates the freeze,
    /// and `oarlock thaw --as` lifts it. `OARLOCK_AS` is ignored, so that the end of a CI run
    /// does not lift a freeze by accident
    #[arg(long = "as", id = "as", value_name = "HOLDER", value_parser = holder_name)]
    holder: Option<String>,
    #[command(flatten)]
    schedule: ScheduleArgs,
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
    /// Returns the request's `for_ms`, as set by `--for` or `--until-lifted`.
    fn for_ms(&self) -> TtlMs {
        match self.duration {
            Some(duration) => TtlMs::Ms(ms(duration)),
            None if self.until_lifted => TtlMs::Forever,
            None => TtlMs::Absent,
        }
    }
}

/// Creates a freeze, which blocks new grants of a lock or a prefix, now or on a schedule.
pub(crate) async fn freeze(globals: &GlobalArgs, args: FreezeArgs) -> Result<(), CliError> {
    // `--apply` and `--edit` are modes of their own: they apply a file, or change an active freeze.
    if let Some(path) = &args.change.apply {
        return apply::apply(globals, path, args.change.dry_run).await;
    }
    if args.change.edit {
        return edit(globals, args).await;
    }

    let mut request = FreezeRequest::default();
    request.for_ms = args.for_ms();
    let Caller { owner, holder, .. } = Caller::new(globals, args.owner, args.holder);
    // clap requires the name here. Only a named holder can lack an owner, and the server then uses
    // the holder name.
    request.name = args.name.unwrap_or_default();
    request.owner = owner.unwrap_or_default();
    request.holder.clone_from(&holder);
    request.reason = args.reason;
    request.except = args.except;

    let clock = args.schedule.clock()?;
    let client = globals.client();

    let is_scheduled = args.schedule.add_to(&mut request)?;
    if is_scheduled {
        let plan = client.plan_freeze(request).await?;
        globals.show(&plan, |plan| schedule::describe_new_plan(plan, &clock));
        warn_unless_below(&plan.name, plan.metadata.contains_key(BELOW_KEY));
    } else {
        // A freeze has no default duration.
        if request.for_ms == TtlMs::Absent && request.until.is_none() {
            return Err(CliError::usage(
                "specify when the freeze ends: --for TIME, --until-lifted, --until TIME or --every \
                 WHEN",
            ));
        }
        let frozen = client.freeze(request).await?;
        globals.show(&frozen, |frozen| describe_frozen(globals, frozen, holder.as_deref(), &clock));
        warn_unless_below(&frozen.name, frozen.covers_below);
    }
    Ok(())
}

/// Changes the end or the reason of an active freeze, for `oarlock freeze --edit`.
async fn edit(globals: &GlobalArgs, args: FreezeArgs) -> Result<(), CliError> {
    let for_ms = args.for_ms();
    if for_ms == TtlMs::Absent && args.reason.is_none() {
        return Err(CliError::usage("--edit requires --for, --until-lifted or --reason"));
    }

    // The creator of a freeze edits it through its lease, which needs no `force` permission.
    let client = globals.client();
    // clap requires the name, except with --apply.
    let name = args.name.unwrap_or_default();
    let own_lease_id = match &args.holder {
        Some(holder) => Some(find_lease_id(&client, holder, &name).await?),
        None => args.change.lease,
    };
    if let Some(lease_id) = own_lease_id {
        let mut request = EditLeaseRequest::default();
        request.for_ms = for_ms;
        request.reason = args.reason;
        let lease = client.edit_lease(&lease_id, request).await?;
        globals.show(&lease, |lease| headline(&lease.lock, lease.remaining_ms, &Clock::local()));
        return Ok(());
    }

    // Everybody else identifies the freeze by its name, and by its fencing token if several have
    // that name.
    let mut request = EditFreezeRequest::default();
    request.name = name;
    request.token = args.change.token;
    request.for_ms = for_ms;
    request.reason = args.reason;
    let freeze = client.edit_freeze(request).await.map_err(with_selection_advice)?;
    globals.show(&freeze, format_freeze);
    Ok(())
}

/// Adds advice to the failure of a request that identified a freeze by name.
fn with_selection_advice(error: ClientError) -> CliError {
    if matches!(error, ClientError::Unknown(_)) {
        return CliError::unknown(format!(
            "{error}; check the result with `oarlock freezes` before you retry, because a retry by \
             name could affect a newer freeze. Select your own freeze with --lease, or the \
             freeze to edit with --token"
        ));
    }

    let error = CliError::from(error);
    let advice = match error.kind() {
        Some("forbidden") => {
            "your own freeze does not require this permission: select it with --lease, or with \
             --as if you created it with --as"
        }
        // The node's message refers to a field, not to the flag.
        Some("bad-request") => "if several have this name, select the freeze with --token",
        Some(_) | None => return error,
    };
    error.with_advice(advice)
}

/// Returns the id of the lease with which a named holder freezes `name`.
async fn find_lease_id(client: &Client, holder: &str, name: &str) -> Result<String, CliError> {
    if let Some(holdings) = client.holder(holder).inspect().await? {
        for held in holdings.leases {
            if held.freeze.as_deref() == Some(name) {
                return Ok(held.lease.lease_id);
            }
        }
    }
    Err(CliError::rejected(format!(
        "{holder} has no freeze of {name}; `oarlock freezes` lists all freezes"
    )))
}

fn headline(name: &str, ends_in_ms: Option<u64>, clock: &Clock) -> String {
    format!("{name} is frozen {}\n", clock.until_lifted(ends_in_ms))
}

/// Describes a new freeze, with the commands that lift and bypass it.
fn describe_frozen(
    globals: &GlobalArgs,
    frozen: &Frozen,
    holder_name: Option<&str>,
    clock: &Clock,
) -> String {
    let mut text = headline(&frozen.name, frozen.ends_in_ms, clock);

    // A freeze does not stop the current holders, so their work may still be running.
    let mut held_locks = Vec::new();
    for running in &frozen.running {
        let owner = globals.display_name(&running.holder.owner, &running.holder.metadata);
        held_locks.push(format!("{} ({owner})", running.lock));
    }
    if !held_locks.is_empty() {
        let _ = writeln!(text, "  still held: {}", escape_line(&held_locks.join(", ")));
    }

    // The lease id is a secret, so it is shown only if the freeze cannot be lifted by name.
    let lease_id = &frozen.lease_id;
    let _ = match holder_name {
        Some(holder_name) => writeln!(
            text,
            "  lift it: oarlock thaw {} --as {}\n  bypass it: oarlock run LOCK --under LEASE -- \
             COMMAND, with the lease ID that --output json shows",
            quoted(&frozen.name),
            quoted(holder_name)
        ),
        None => writeln!(
            text,
            "  lift it: oarlock thaw --lease {lease_id}\n  bypass it: oarlock run LOCK --under \
             {lease_id} -- COMMAND"
        ),
    };
    text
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

pub(crate) async fn list(globals: &GlobalArgs, args: FreezesArgs) -> Result<(), CliError> {
    // A node would match the prefix only against the names of the freezes, and so omit a freeze of
    // `prod/` for the prefix `prod/eu/`. The command therefore reads all freezes, and filters them.
    let client = globals.client();
    let mut listing = match client.freezes("").await {
        Ok(listing) => listing,
        Err(error) => return Err(with_last_known(&client, error.into(), &args.prefix).await),
    };
    listing.freezes.retain(|freeze| overlaps(&freeze.name, &args.prefix));
    listing.plans.retain(|plan| overlaps(&plan.name, &args.prefix));

    globals.draw(&listing, table::draw, format_listing);
    Ok(())
}

/// Appends the freezes from a stale read to the error. The command still fails, because stale state
/// may be missing a freeze.
async fn with_last_known(client: &Client, error: CliError, prefix: &str) -> CliError {
    // A stale read needs no leader, so it can succeed although the first read has failed.
    let Ok(Ok(stale)) = timeout(STALE_READ_TIMEOUT, client.stale_freezes("")).await else {
        return error;
    };

    let mut message = format!("{}\n", error.message);
    for freeze in &stale.freezes {
        if overlaps(&freeze.name, prefix) {
            let _ = write!(message, "  last known: {}", format_freeze(freeze));
        }
    }
    error.with_message(message.trim_end())
}

/// Formats the output of `oarlock freezes` for a pipe.
fn format_listing(listing: &Freezes) -> String {
    let mut text = String::new();
    if listing.freezes.is_empty() {
        text.push_str(table::no_freezes_line(listing));
    }
    text.extend(listing.freezes.iter().map(format_freeze));
    text.extend(listing.plans.iter().map(schedule::format_plan));
    text + &partial_view_note(&listing.only)
}

/// Formats an active freeze as one line of a list.
fn format_freeze(freeze: &Freeze) -> String {
    let mut line = format_name(&freeze.name, &freeze.metadata);
    let exceptions = freeze.except.join(", ");
    if !exceptions.is_empty() {
        let _ = write!(line, ", except {exceptions}");
    }

    let owner = who(&freeze.owner, &freeze.metadata);
    let end = Clock::local().until_lifted(freeze.ends_in_ms);
    let _ = write!(line, "  by {owner}, {end}");
    if let Some(reason) = &freeze.reason {
        let _ = write!(line, ": {reason}");
    }
    format!("{}\n", escape_line(&line))
}
