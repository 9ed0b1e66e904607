//! `oarlock offboard`: removes a team's identities and everything under its prefixes.
//!
//! The command uses the ordinary API, one request for each item, so it is not atomic. It stays safe
//! through its order. The identities are revoked first, so that their clients create nothing new.
//! Waiters go before holders and freezes, because the next waiter would otherwise be granted the
//! lock and start its work. Each run reads the current state, so an interrupted run can be retried.
//!
//! A job notices only at its next renewal that it has lost its lock or its credential, and an
//! identity that is not revoked could start a second job beside it. The command therefore shortens
//! no lock-delay, whoever has held the lock, and does not lift the freeze of a running command.
//!
//! - `scope`: the prefixes, and the identities that belong to them.
//! - `inventory`: finds and removes what is stored under the prefixes.
//! - `report`: the output.

mod inventory;
mod report;
mod scope;

use clap::Args;
use oarlock_client::ClientError;
use oarlock_client::wire::IdentitiesRequest;
use oarlock_core::ids::Reason;

use self::inventory::Inventory;
use self::report::{Items, OffboardReport};
use self::scope::Scope;
use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::access::tokens::submit::submit;

/// Maximum number of passes. A further pass removes what was created or granted during the last.
const PASSES_MAX: usize = 3;

/// Remove a team: revoke its identities, and delete everything under its prefixes
///
/// Prints a preview and changes nothing, unless you pass --yes. Progress goes to stderr.
///
/// First revokes each identity whose permissions all lie within the prefixes, apart from
/// `redis/scripts/` and `redis/parts/`. Identities that also have other permissions are only
/// listed. Then removes all waiters, held locks, minimum hold times, values, freezes and scheduled
/// freezes.
///
/// Stop the team's jobs first. A running job of any identity loses its lock. As after `oarlock
/// force-release`, that lock stays unavailable for the rest of its TTL, or for its lock-delay.
///
/// A prefix such as `shop/` includes the same prefix under `terraform/`, `terraform-state/`,
/// `tracker/`, `lockgate/` and `werf/`. Terraform states are deleted, so take a backup first. Name
/// a Redis database as a further prefix.
///
/// Requires the `admin` permission, and `acquire`, `inspect` and `force` on all these prefixes. It
/// is safe to run again. The exit code is 1 if anything is left, which includes lock-delays, build
/// numbers, tick records and the freezes of `oarlock run`: they are not removed, and expire by
/// themselves.
///
/// Example: oarlock offboard shop/ redis/3/
///
/// Example: oarlock offboard shop/ redis/3/ --yes
#[derive(Debug, Args)]
pub(crate) struct OffboardArgs {
    /// Prefixes of the team's lock names. A missing trailing slash is added
    #[arg(required = true, value_name = "PREFIX", value_parser = scope::parse_prefix)]
    prefixes: Vec<String>,
    /// Remove everything that the preview lists
    #[arg(long)]
    yes: bool,
    /// Reason, which is sent to the affected clients and recorded in the audit log
    #[arg(long, default_value = "offboarded", value_parser = parse_reason)]
    reason: String,
}

fn parse_reason(text: &str) -> Result<String, String> {
    Reason::new(text).map_err(|error| error.0)?;
    Ok(text.to_owned())
}

/// Removes a team: the locks, values and freezes under its prefixes, and the identities that have
/// no purpose elsewhere. Without `--yes`, it only shows a preview.
pub(crate) async fn offboard(globals: &GlobalArgs, args: OffboardArgs) -> Result<(), CliError> {
    let client = globals.client();
    let scope = Scope::new(&args.prefixes);
    let dry_run = !args.yes;

    // Read everything before the first change, so that a failure up to here changes nothing.
    let caller = client.whoami().await?;
    scope.check_permissions(&caller)?;
    let (revoked_identities, kept_identities) = scope.identities(&client, &caller).await?;
    let mut inventory = Inventory::read(&client, &scope).await?;

    // The identities go first, so that their clients create nothing new.
    let mut request = IdentitiesRequest::default();
    request.remove.clone_from(&revoked_identities);
    submit(globals.client_options(), Vec::new(), request, dry_run).await?;

    let mut report = OffboardReport {
        dry_run,
        prefixes: scope.prefixes().to_vec(),
        revoked_identities,
        kept_identities,
        removed: Items::removable(&inventory),
        left: Items::default(),
    };
    if !dry_run {
        for _ in 0..PASSES_MAX {
            inventory.remove(&client, &args.reason).await.map_err(partial_failure)?;
            inventory = Inventory::read(&client, &scope).await.map_err(partial_failure)?;
            report.left = Items::removable(&inventory);
            if report.left.is_empty() {
                break;
            }
        }
    }

    // A removable item that is left after all passes was created by a client that still has access.
    let is_still_in_use = !report.left.is_empty();
    report.left.add_expiring(&inventory);
    globals.show(&report, report::text);
    // A preview always succeeds. After a real run, the exit code says whether anything is left,
    // even records that can only expire, such as lock-delays.
    if dry_run || report.left.is_empty() {
        return Ok(());
    }

    // A request by name lifts all freezes of that name.
    let message = if is_still_in_use {
        "a client keeps using these prefixes; remove its permissions with `oarlock tokens edit`, \
         and run the command again"
    } else if !inventory.blocked_freezes.is_empty() {
        "some freezes cannot be lifted while a running command freezes the same name; run the \
         command again when that has ended"
    } else {
        "everything was removed, except for records that expire by themselves"
    };
    Err(CliError::rejected(message).with_result())
}

fn partial_failure(error: ClientError) -> CliError {
    CliError::from(error).with_advice("the offboarding is incomplete, so run the command again")
}
