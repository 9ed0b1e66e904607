//! `oarlock notify`: posts to a webhook what happens to locks.
//!
//! ```text
//!  watch ---+
//!           +--> notices --> webhook        by the one instance that holds the lock
//!  list  ---+                   | accepted
//!                               v
//!               position, in the value of the lock --> the next instance
//! ```
//!
//! No notice is kept in memory for long: while the webhook accepts nothing, the watch stands still, and later goes on
//! where it stopped. A crash between an answer of the webhook and the write of the position sends notices twice.

mod follow;
mod form;
mod hook;
mod long;
mod notice;
mod position;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use oarlock_client::{Client, LockGuard};
use oarlock_core::limits::MAX_HOLD_MS_MAX;
use tokio::time::{sleep, timeout};

use crate::cli::cluster::caller::{default_owner, settle_owner};
use crate::cli::cluster::target::Target;
use crate::cli::flags::{checks, time};
use crate::cli::output::refusal::NEVER;
use crate::cli::{Failure, note, stop_signal};

use follow::Follower;
use form::Form;
use hook::Hook;

/// Prefix of the locks of all instances. They cause no notices.
const OWN: &str = "oarlock/notify/";
/// How long the lock of an instance that dies stays held.
const TTL: Duration = Duration::from_secs(15);
/// Pause before the cluster is asked again after a failure.
const PAUSE: Duration = Duration::from_secs(1);
/// How long a command that ends may take to release its lock.
const RELEASE_MAX: Duration = Duration::from_secs(2);

/// Post to a chat, or to another webhook, when locks are frozen, lost, overridden or held for long
///
/// Run it on two machines: one posts, and the other one takes over and goes on where the first one ended.
///
/// Example: oarlock notify prod/ --to-file hook-url.txt --format slack --waiting 10m --held 24h
#[derive(Debug, Args)]
pub(crate) struct Notify {
    /// Report only locks whose names start with this
    #[arg(default_value = "")]
    prefix: String,
    /// File with the URL of the webhook, which is a secret [env: `OARLOCK_WEBHOOK`, with the URL itself]
    #[arg(long, value_name = "FILE")]
    to_file: Option<PathBuf>,
    /// Send what this kind of webhook reads
    #[arg(long, value_enum, default_value_t = Form::Json)]
    format: Form,
    /// Report these events, separated by commas
    #[arg(
        long,
        value_name = "EVENTS",
        value_enum,
        value_delimiter = ',',
        default_value = "frozen,thawed,forced,expired,override,granted"
    )]
    on: Vec<On>,
    /// Report locks for which a request has waited for this long
    #[arg(long, value_name = "TIME", value_parser = time::between(1_000, MAX_HOLD_MS_MAX))]
    waiting: Option<Duration>,
    /// Report locks that one client has held for this long, and again each day
    #[arg(long, value_name = "TIME", value_parser = time::between(1_000, MAX_HOLD_MS_MAX))]
    held: Option<Duration>,
    /// Lock that the posting instance holds [default: one for each prefix and URL, below `oarlock/notify/`]
    #[arg(long, value_name = "NAME", value_parser = checks::lock_name)]
    lock: Option<String>,
    /// Print the notices from now on, and send none
    #[arg(long)]
    dry_run: bool,
}

/// An event to report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum On {
    /// A freeze begins
    Frozen,
    /// A freeze ends
    Thawed,
    /// An operator takes a lock from its holder
    Forced,
    /// A holder is lost, and its lock with it
    Expired,
    /// A client passes a freeze or a newer build
    Override,
    /// A request that waited in the background gets its lock
    Granted,
}

pub(crate) async fn run(target: &Target, notify: Notify) -> Result<(), Failure> {
    if notify.prefix.contains("://") {
        return Err(Failure::usage(
            "a URL stands in the place of a prefix; put that of the webhook into a file, and name the file \
             with --to-file",
        ));
    }
    let client = target.client();
    let stopped = stop_signal();
    tokio::pin!(stopped);
    if notify.dry_run {
        let follower = Follower { client: &client, notify: &notify, hook: None, own: OWN };
        return tokio::select! {
            () = stopped => Ok(()),
            failure = follower.follow(None) => Err(failure),
        };
    }
    let hook = Hook::open(notify.to_file.as_deref(), notify.format)?;
    let own = notify.lock.clone().unwrap_or_else(|| format!("{OWN}{}", hook.mark(&notify.prefix)));
    let follower = Follower { client: &client, notify: &notify, hook: Some(&hook), own: &own };
    loop {
        let guard = tokio::select! {
            () = &mut stopped => {
                // The lock must not come to an instance that has ended.
                let _ = timeout(RELEASE_MAX, client.given_back()).await;
                return Ok(());
            }
            guard = turn(&client, &own, default_owner(target)) => guard?,
        };
        note(&format!("oarlock: this instance posts the notices, and holds {own}"));
        let lease_id =
            guard.leases().first().map(|lease| lease.lease_id.clone()).unwrap_or_default();
        let ended = tokio::select! {
            () = &mut stopped => None,
            // What hangs at the webhook is given up: another instance may post it already.
            lost = guard.lost() => Some(Failure::refused(format!("{own} is lost: {lost}"))),
            failure = follower.work(&lease_id) => Some(failure),
        };
        // The lock may be lost already.
        let _ = timeout(RELEASE_MAX, guard.release()).await;
        let Some(failure) = ended else { return Ok(()) };
        if failure.code == NEVER {
            return Err(failure);
        }
        note(&format!("oarlock: {}; trying again", failure.text));
        sleep(PAUSE).await;
    }
}

/// Waits without an end for the lock of the instance that posts. The lock has no holder with a name, whatever `OARLOCK_AS`
/// says: instances with one name would all post.
async fn turn(client: &Client, own: &str, mut owner: String) -> Result<LockGuard, Failure> {
    settle_owner(client, &mut owner).await;
    loop {
        let name = own.to_owned();
        let mut is_logged = false;
        let builder = client.lock(own).owner(&owner).ttl(TTL).wait(Duration::MAX);
        let asked = builder.on_queued(move |queued| {
            if !std::mem::replace(&mut is_logged, true) {
                let why = &queued.place.why;
                let holder = why.holders.first().map_or_else(
                    || why.text.clone(),
                    |it| format!("{} posts the notices", it.owner),
                );
                note(&format!("oarlock: {holder}; this instance waits for {name} to take over"));
            }
        });
        match asked.acquire().await.map_err(Failure::from) {
            Err(failure) if failure.code == NEVER => return Err(failure),
            Err(failure) => note(&format!("oarlock: {}; trying again", failure.text)),
            Ok(guard) => return Ok(guard),
        }
        sleep(PAUSE).await;
    }
}
