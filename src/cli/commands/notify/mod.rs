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

mod cursor;
mod lockless;
mod message;
mod payload;
mod permissions;
mod thresholds;
mod watcher;
mod webhook;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use oarlock_client::{Client, LockGuard, request_id};
use oarlock_core::limits::MAX_HOLD_MS_MAX;
use tokio::time::{sleep, timeout};

use crate::cli::cluster::caller::{default_owner, settle_owner};
use crate::cli::cluster::global_args::Target;
use crate::cli::flags::{checks, time};
use crate::cli::output::escape::in_one_line;
use crate::cli::output::rejection::{NEVER, held_by};
use crate::cli::{Failure, note, stop_signal};

use lockless::INSTANCE_KEY;
use payload::Form;
use watcher::Follower;
use webhook::Hook;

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
/// Run it on two machines: one posts, and the other one takes over and goes on where the first one ended. If a
/// freeze or another program keeps both from their lock, one says so in the chat, and posts without it.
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
    /// A holder is lost, or its time with the lock is over
    Expired,
    /// A client passes a freeze or a newer build
    Override,
    /// A request that waited in the background gets its lock, or leaves the queue without it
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
        let follower = Follower::new(&client, &notify, None, OWN);
        return tokio::select! {
            () = stopped => Ok(()),
            failure = follower.follow(None) => Err(failure),
        };
    }
    let hook = Hook::open(notify.to_file.as_deref(), notify.format)?;
    let mark = hook.mark(&notify.prefix);
    let own = tokio::select! {
        () = &mut stopped => return Ok(()),
        own = insist(|| permissions::own_lock(&client, &notify, &mark)) => own?,
    };
    let follower = Follower::new(&client, &notify, Some(&hook), &own);
    let instance = request_id();
    loop {
        let turn = tokio::select! {
            () = &mut stopped => Ok(None),
            guard = turn(&client, &own, default_owner(target), &instance) => guard.map(Some),
            failure = lockless::stand_in(&follower, &instance) => Err(failure),
        };
        let Ok(Some(guard)) = turn else {
            // The lock must not come to an instance that has ended.
            let _ = timeout(RELEASE_MAX, client.given_back()).await;
            return turn.map(drop);
        };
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
async fn turn(
    client: &Client,
    own: &str,
    mut owner: String,
    instance: &str,
) -> Result<LockGuard, Failure> {
    settle_owner(client, &mut owner).await;
    insist(|| async {
        let name = own.to_owned();
        let mut is_logged = false;
        let builder = client.lock(own).owner(&owner).metadata(INSTANCE_KEY, instance);
        let asked = builder.ttl(TTL).wait(Duration::MAX).on_queued(move |queued| {
            if !std::mem::replace(&mut is_logged, true) {
                let why = &queued.place.why;
                let state = held_by(&why.holders).unwrap_or_else(|| in_one_line(&why.text));
                note(&format!("oarlock: this instance waits for {name} to take over; {state}"));
            }
        });
        Ok(asked.acquire().await?)
    })
    .await
}

/// Repeats an attempt until it succeeds, or fails for good.
async fn insist<T, F>(attempt: impl Fn() -> F) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    loop {
        match attempt().await {
            Err(failure) if failure.code != NEVER => {
                note(&format!("oarlock: {}; trying again", failure.text));
            }
            done => return done,
        }
        sleep(PAUSE).await;
    }
}
