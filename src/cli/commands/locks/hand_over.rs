//! `oarlock hand-over`: transfers a lock to another owner, ahead of all waiters.

use clap::{Arg, Args};
use oarlock_client::request_id;
use oarlock_client::wire::who;

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::commands::locks::acquire::{describe_lease, with_retry_advice};
use crate::cli::commands::locks::lease_args::LeaseArgs;
use crate::cli::commands::locks::persistent::describe_lifetime;
use crate::cli::flags::parsers;

/// Transfer a lock that you hold to another owner
///
/// Atomically ends your lease and grants a new one with a new fencing token, ahead of all waiters.
/// Pass the printed lease ID to the new owner. With --as, the lock goes to that named holder, which
/// needs no lease ID.
///
/// Example: oarlock hand-over LEASE --owner blue --ttl 10m
#[derive(Debug, Args)]
#[command(mut_args = with_recipient_help)]
pub(crate) struct HandOverArgs {
    /// Lease ID, as printed by `oarlock acquire`
    #[arg(value_name = "LEASE", value_parser = parsers::lease_id)]
    lease_id: String,
    /// New owner. Required unless --as or --session is given
    #[arg(long)]
    owner: Option<String>,
    #[command(flatten)]
    lease: LeaseArgs,
}

/// Replaces the shared help of `--as`, which here names the recipient and not the caller.
fn with_recipient_help(option: Arg) -> Arg {
    if option.get_id() != "as" {
        return option;
    }
    option.help(
        "Named holder that receives the lock, such as \"run 17\". With --owner or --session, the \
         variable is ignored [env: `OARLOCK_AS`]",
    )
}

/// Transfers a held lock to another owner, named holder or session.
pub(crate) async fn hand_over(globals: &GlobalArgs, args: HandOverArgs) -> Result<(), CliError> {
    // `OARLOCK_AS` is the name of the calling job, so it does not apply if `--owner` specifies the
    // recipient.
    let holder = match args.owner {
        Some(_) => args.lease.holder.explicit_name.clone(),
        None => args.lease.holder()?,
    };
    if holder.is_none() && args.owner.is_none() && args.lease.session.is_none() {
        return Err(CliError::usage("specify who receives the lock: --owner, --as or --session"));
    }

    // For a named holder, the TTL has another limit, and its default is left to the server. The
    // request id is generated here, so that the error after a lost response can show it to the
    // user.
    let mut request = args.lease.to_request(holder.is_some())?;
    request.owner = args.owner;
    request.holder = holder;
    let retry_flags = format!("--request-id {}", request.request_id.get_or_insert_with(request_id));

    let result = globals.client().hand_over(&args.lease_id, request.to_hand_over()).await;
    let (lease, _deadline) = result.map_err(|error| with_retry_advice(error, &retry_flags))?;

    globals.show(&lease, |lease| {
        let whose = format!("{}'s", who(&lease.owner, &lease.metadata));
        if request.holder.is_none() {
            return describe_lease(lease, &whose);
        }
        // A named holder needs no lease id, which is a secret.
        let lifetime = describe_lifetime(lease);
        format!("{} is {whose} {lifetime}\n  token  {}\n", lease.lock, lease.token)
    });
    Ok(())
}
