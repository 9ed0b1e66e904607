//! The commands that make leases: `acquire`, of one lock or several, and `hand-over`.

use std::convert::Infallible;
use std::fmt::Write as _;
use std::future::pending;
use std::time::Duration;

use clap::Args;
use oarlock_client::wire::{
    AcquireManyRequest, ClaimRequest, HandOverRequest, Lease, Leases, Metadata, TtlMs, WithTerms,
};
use oarlock_client::{Client, ClientError, request_id};
use oarlock_core::limits;
use tokio::time::sleep;

use crate::cli::Failure;
use crate::cli::cluster::target::Target;
use crate::cli::cluster::waiting::{self, LockRequest, WaitEnd};
use crate::cli::flags::checks;
use crate::cli::flags::mode::OfMode;
use crate::cli::flags::owner::default_owner;
use crate::cli::flags::terms::OfTerms;
use crate::cli::flags::time::{self, for_people, ms};
use crate::cli::signals::{Signals, TO_END};

/// Shortest time between two renewals of a session.
const RENEW_PAUSE_MIN: Duration = Duration::from_millis(50);

/// Take a lock, or wait for it
///
/// Several locks are taken together or not at all: while the command waits, it holds none of them.
///
/// Example: oarlock acquire deploy/prod --ttl 30s --wait 5m
#[derive(Debug, Args)]
pub(crate) struct Acquire {
    /// Names of the locks; a name may hold slashes
    #[arg(required = true, value_name = "NAME", value_parser = checks::lock_name)]
    names: Vec<String>,
    #[command(flatten)]
    term: Term,
    /// Wait in the queue for at most this long
    #[arg(long, default_value = "0s", value_parser = time::between(0, limits::WAIT_MS_MAX))]
    wait: Duration,
    /// Name that other clients see as the owner
    #[arg(long)]
    owner: Option<String>,
    #[command(flatten)]
    mode: OfMode,
    /// Keep the lock closed for this long if the lease expires or is forced, instead of released
    #[arg(long, value_parser = time::between(0, limits::LOCK_DELAY_MS_MAX))]
    lock_delay: Option<Duration>,
    /// Keep the place in the queue for this long after a lost connection
    #[arg(long, value_parser = time::between(0, limits::GRACE_MS_MAX))]
    grace: Option<Duration>,
    #[command(flatten)]
    terms: OfTerms,
}

/// How long the lease lives, and what is said about it.
#[derive(Debug, Args)]
struct Term {
    /// Hold the lock for this long without a renewal
    #[arg(long, default_value = "30s", value_parser = time::between(limits::TTL_MS_MIN, limits::TTL_MS_MAX), conflicts_with_all = ["forever", "session"])]
    ttl: Duration,
    /// Hold the lock until it is released or forced, without expiry
    #[arg(long, conflicts_with = "session")]
    forever: bool,
    /// Keep the lock alive by this session instead of a TTL. The command renews the session while it waits
    #[arg(long, value_name = "ID")]
    session: Option<String>,
    /// Make the request repeatable: a repeat with the same UUID takes no second lock
    #[arg(long, value_name = "UUID")]
    request_id: Option<String>,
    /// Show this to others, such as a link to the job; may be given several times
    #[arg(long = "metadata", value_name = "KEY=VALUE", value_parser = key_value)]
    metadata: Vec<(String, String)>,
}

impl Term {
    fn ttl_ms(&self) -> TtlMs {
        match (self.forever, &self.session) {
            (true, _) => TtlMs::Forever,
            (false, Some(_)) => TtlMs::Absent,
            (false, None) => TtlMs::Ms(ms(self.ttl)),
        }
    }

    fn metadata(&self) -> Metadata {
        self.metadata.iter().cloned().collect()
    }
}

pub(crate) fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("it is KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

impl Acquire {
    fn owner(&self) -> Option<String> {
        // Under a session the session's owner is the default, and the server knows it.
        let default = || self.term.session.is_none().then(default_owner);
        self.owner.clone().or_else(default)
    }

    fn wanted(self, request_id: String) -> LockRequest {
        let owner = self.owner();
        let ttl_ms = self.term.ttl_ms();
        let mode = Some(self.mode.mode());
        let lock_delay_ms = self.lock_delay.map(ms);
        let OfMode { permits, limit, .. } = self.mode;
        let claim = |name| ClaimRequest { name, mode, permits, limit, lock_delay_ms };
        let mut metadata = self.term.metadata();
        let terms = self.terms.into_terms(&mut metadata);

        let request = AcquireManyRequest {
            locks: self.names.into_iter().map(claim).collect(),
            owner,
            ttl_ms,
            wait_ms: Some(ms(self.wait)),
            session_id: self.term.session,
            request_id: Some(request_id),
            grace_ms: self.grace.map(ms),
            metadata: Some(metadata),
        };
        LockRequest { with: WithTerms { request, terms } }
    }
}

pub(crate) async fn acquire(target: &Target, acquire: Acquire) -> Result<(), Failure> {
    // Chosen here, so that the error after a lost response can show it to the user.
    let is_new = acquire.term.request_id.is_none();
    let request_id = acquire.term.request_id.clone().unwrap_or_else(request_id);
    let mut again = format!("--request-id {request_id}");
    if let (None, Some(owner)) = (&acquire.owner, acquire.owner()) {
        // The default may name this process, and a repeat has to be the same request.
        let _ = write!(again, " --owner '{}'", owner.replace('\'', r"'\''"));
    }
    let session = if acquire.wait.is_zero() { None } else { acquire.term.session.clone() };
    let wanted = acquire.wanted(request_id);
    let mut signals = Signals::of(&TO_END);
    let client = target.client();
    let answer = tokio::select! {
        answer = waiting::acquire(&client, &wanted, is_new, signals.next()) => answer,
        never = keep_alive(&client, session) => match never {},
    };
    let leases = match answer {
        WaitEnd::Granted(leases, _) => leases,
        WaitEnd::Failed(failed) if matches!(failed.error, ClientError::Unknown(_)) => {
            return Err(repeatable(failed.error, &again));
        }
        WaitEnd::Failed(failed) => return Err(wanted.failure(failed)),
        // This process ends with the exit code alone, although a signal ended the wait.
        WaitEnd::Interrupted(failure) => return Err(Failure { signal: None, ..failure }),
    };
    match leases.as_slice() {
        [lease] => target.show(lease, granted),
        _ => target.show(&Leases { leases }, all_granted),
    }
    Ok(())
}

/// Renews the session with which a request waits: nothing else may do so before the command ends.
async fn keep_alive(client: &Client, session_id: Option<String>) -> Infallible {
    let Some(session_id) = session_id else { return pending().await };
    loop {
        // The request itself learns that the session is over.
        let ttl_ms = client.renew_session(&session_id).await.map_or(0, |session| session.ttl_ms);
        sleep(Duration::from_millis(ttl_ms / 3).max(RENEW_PAUSE_MIN)).await;
    }
}

/// Adds the arguments with which a command of unknown outcome can be repeated without a second effect.
fn repeatable(error: ClientError, again: &str) -> Failure {
    match error {
        ClientError::Unknown(_) => {
            Failure::unknown(format!("{error}; to find out, repeat the command with {again}"))
        }
        error => error.into(),
    }
}

/// A lease for people, with the word for its holder.
fn described(lease: &Lease, whose: &str) -> String {
    let left = lease
        .remaining_ms
        .map_or_else(|| "until released".to_owned(), |ms| format!("for {}", for_people(ms)));
    format!(
        "{} is {whose} {left}\n  lease  {}\n  token  {}\n",
        lease.lock, lease.lease_id, lease.token
    )
}

pub(crate) fn granted(lease: &Lease) -> String {
    format!("{}release it: oarlock release {}\n", described(lease, "yours"), lease.lease_id)
}

fn all_granted(granted: &Leases) -> String {
    let leases = granted.leases.iter().map(|lease| described(lease, "yours"));
    leases.chain(["release each: oarlock release LEASE\n".to_owned()]).collect()
}

/// Hand a lock that you hold over to another owner, without a gap
///
/// Your lease ends and the new one begins in one step, with a fencing token of its own. Pass the new lease id,
/// which is printed, on to the new owner.
///
/// Example: oarlock hand-over LEASE --owner blue --ttl 10m
#[derive(Debug, Args)]
pub(crate) struct HandOver {
    /// Lease id, as `oarlock acquire` printed it
    #[arg(value_name = "LEASE", value_parser = checks::lease_id)]
    lease_id: String,
    /// Name of the new owner
    #[arg(long, required_unless_present = "session")]
    owner: Option<String>,
    #[command(flatten)]
    term: Term,
}

pub(crate) async fn hand_over(target: &Target, hand_over: HandOver) -> Result<(), Failure> {
    let request_id = hand_over.term.request_id.clone().unwrap_or_else(request_id);
    let request = HandOverRequest {
        ttl_ms: hand_over.term.ttl_ms(),
        metadata: Some(hand_over.term.metadata()),
        owner: hand_over.owner,
        session_id: hand_over.term.session,
        request_id: Some(request_id.clone()),
    };
    let asked = target.client().hand_over(&hand_over.lease_id, request).await;
    let (lease, _) =
        asked.map_err(|error| repeatable(error, &format!("--request-id {request_id}")))?;
    target.show(&lease, |lease| described(lease, &format!("{}'s", lease.owner)));
    Ok(())
}
