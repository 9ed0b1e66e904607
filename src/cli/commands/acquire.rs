//! The commands that create leases: `acquire`, for one or more locks, and `hand-over`.

use std::convert::Infallible;
use std::fmt::Write as _;
use std::future::pending;
use std::time::Duration;

use clap::{Arg, Args};
use oarlock_client::wire::{
    AcquireManyRequest, ClaimRequest, HandOverRequest, Lease, Leases, Metadata, Terms, TtlMs,
    TtlScope, WithTerms, who,
};
use oarlock_client::{Client, ClientError, request_id};
use oarlock_core::limits;
use tokio::time::sleep;

use crate::cli::CliError;
use crate::cli::cluster::caller::{Caller, default_owner, resolve_owner};
use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::cluster::named_holder::{OtherLeases, enclosing_leases, mark_inherited};
use crate::cli::cluster::waiting::{self, LockRequest, WaitEnd};
use crate::cli::cluster::{ci_build, legacy};
use crate::cli::commands::persistent;
use crate::cli::flags::checks;
use crate::cli::flags::holder::{HolderArgs, needed_by, quoted};
use crate::cli::flags::mode::ModeArgs;
use crate::cli::flags::terms::{CI_WAIT, DeployArgs};
use crate::cli::flags::time::{self, ms};
use crate::cli::output::time_format::{compact, span_ms};
use crate::cli::signals::{Signals, TERMINATION_SIGNALS};

/// The default TTL of a lease without a named holder.
const TTL: Duration = Duration::from_secs(30);
/// Minimum interval between two renewals of a session.
const RENEW_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// Acquire a lock and print its lease ID and fencing token
///
/// The lock is held until its TTL expires. Extend it with `oarlock renew`, and release it with
/// `oarlock release`. To hold a lock while a command runs, use `oarlock run` instead. Multiple
/// locks are acquired atomically: none of them is held during the wait.
///
/// With --as, the lock belongs to a named holder. Later commands use that name instead of the lease
/// ID to run under the lock, renew it or release it. Acquiring again returns the same lease, and
/// each use of the name renews all its locks.
///
/// If the name comes from `OARLOCK_AS`, --ttl and --forever neither shorten nor remove the TTL of
/// the holder's other locks. The lock is still shared with parallel `oarlock acquire` and `oarlock
/// run` commands that use the name, so unset the variable for a script that relies on mutual
/// exclusion. Inside an `oarlock run`, the command joins locks that the holder already has, with a
/// separate lease, and acquires other locks without the name.
///
/// Example: oarlock acquire deploy/prod --ttl 30s --wait 5m
///
/// Example: oarlock acquire deploy/prod --as "run 17" --ttl 15m --wait 2h
#[derive(Debug, Args)]
pub(crate) struct AcquireArgs {
    /// Locks to acquire, such as deploy/prod
    #[arg(required = true, value_name = "LOCK", value_parser = checks::lock_name)]
    names: Vec<String>,
    #[command(flatten)]
    term: LeaseArgs,
    /// Maximum time to wait for the lock. The default is 1h with --ci
    #[arg(short, long, default_value = "0s", default_value_ifs = [("held", "true", "0s"), ("background", "true", "0s"), ("ci", "true", CI_WAIT)], value_name = "TIME", value_parser = time::parse)]
    wait: Duration,
    /// With --as: fail if the named holder no longer has the lock, instead of acquiring it again
    #[arg(long)]
    held: bool,
    /// With --as: join the queue and return immediately. The request stays queued for --ttl, and
    /// `oarlock notify` reports the grant
    #[arg(long, conflicts_with_all = ["wait", "held", "grace"])]
    background: bool,
    /// Label that other clients see as the owner. Unlike --as, it has no effect on locking [env:
    /// `OARLOCK_OWNER`]
    #[arg(long)]
    owner: Option<String>,
    #[command(flatten)]
    mode: ModeArgs,
    /// Lock-delay: keep the lock unavailable for this long if the lease expires or is
    /// force-released
    #[arg(long, value_name = "TIME", value_parser = time::between(0, limits::LOCK_DELAY_MS_MAX))]
    lock_delay: Option<Duration>,
    /// Keep the queue position for this long if the connection is lost
    #[arg(long, value_name = "TIME", value_parser = time::between(0, limits::GRACE_MS_MAX))]
    grace: Option<Duration>,
    #[command(flatten)]
    terms: DeployArgs,
}

/// The lifetime and metadata of a lease.
#[derive(Debug, Args)]
struct LeaseArgs {
    #[command(flatten)]
    holder: HolderArgs,
    /// Time until the lock expires unless it is renewed [default: 30s; with --as, the current TTL
    /// of the holder, or 15m]
    #[arg(long, value_name = "TIME", value_parser = time::parse, conflicts_with_all = ["forever", "session"])]
    ttl: Option<Duration>,
    /// Hold the lock without a TTL, until it is released or force-released
    #[arg(long, conflicts_with = "session")]
    forever: bool,
    /// Attach the lock to this session instead of giving it a TTL. The session is renewed while the
    /// command waits
    #[arg(long, value_name = "ID", conflicts_with = "as")]
    session: Option<String>,
    /// Request ID that makes retries safe: a retry with the same UUID does not create a second
    /// lease. Also pass --owner, because the default owner contains the process ID
    #[arg(long, value_name = "UUID")]
    request_id: Option<String>,
    /// Metadata shown to other clients, such as a link to the job. Can be repeated
    #[arg(long = "metadata", value_name = "KEY=VALUE", value_parser = key_value)]
    metadata: Vec<(String, String)>,
}

impl LeaseArgs {
    /// Returns the holder name. `--session` overrides a name that is inherited from the
    /// environment.
    fn holder(&self) -> Result<Option<String>, CliError> {
        if self.session.is_some() { Ok(None) } else { self.holder.name() }
    }

    /// Returns the TTL that the flags select. For a persistent lease (`is_kept`) the default is
    /// left to the server, because it depends on the holder.
    fn ttl_ms(&self, is_kept: bool) -> Result<TtlMs, CliError> {
        match self.ttl {
            _ if self.forever => Ok(TtlMs::Forever),
            _ if self.session.is_some() => Ok(TtlMs::Absent),
            Some(ttl) if is_kept => checked_ttl(ttl, limits::MAX_HOLD_MS_MAX),
            None if is_kept => Ok(TtlMs::Absent),
            ttl => checked_ttl(ttl.unwrap_or(TTL), limits::TTL_MS_MAX),
        }
    }

    fn metadata(&self) -> Metadata {
        self.metadata.iter().cloned().collect()
    }
}

pub(crate) fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Validates `--ttl`, whose upper bound depends on `--as`.
fn checked_ttl(ttl: Duration, max_ms: u64) -> Result<TtlMs, CliError> {
    if (limits::TTL_MS_MIN..=max_ms).contains(&ms(ttl)) {
        return Ok(TtlMs::Ms(ms(ttl)));
    }
    let [min, max, longest, given] =
        [limits::TTL_MS_MIN, limits::TTL_MS_MAX, limits::MAX_HOLD_MS_MAX, ms(ttl)].map(compact);
    Err(CliError::usage(format!(
        "--ttl must be between {min} and {max} ({longest} with --as), not {given}"
    )))
}

impl AcquireArgs {
    fn wanted(self, ttl_ms: TtlMs) -> WithTerms<AcquireManyRequest> {
        let mode = Some(self.mode.mode());
        let lock_delay_ms = self.lock_delay.map(ms);
        let ModeArgs { permits, limit, .. } = self.mode;
        let claim = |name| ClaimRequest { name, mode, permits, limit, lock_delay_ms };
        let mut metadata = self.term.metadata();
        let mut terms = self.terms.into_terms(&mut metadata);
        terms.held = self.held.then_some(true);
        terms.background = self.background.then_some(true);

        let request = AcquireManyRequest {
            locks: self.names.into_iter().map(claim).collect(),
            owner: self.owner,
            ttl_ms,
            wait_ms: Some(ms(self.wait)),
            session_id: self.term.session,
            request_id: self.term.request_id,
            grace_ms: self.grace.map(ms),
            metadata: Some(metadata),
        };
        WithTerms { request, terms }
    }
}

pub(crate) async fn acquire(
    globals: &GlobalArgs,
    mut acquire: AcquireArgs,
) -> Result<(), CliError> {
    let client = globals.client();
    let AcquireArgs { names, mode, held, owner, terms, term, .. } = &mut acquire;
    let ordered = if *held { None } else { terms.ordered(names, mode.mode()) };
    ci_build::complete(&client, ordered, owner.as_deref(), terms, &mut term.metadata).await?;
    let name = acquire.term.holder()?;
    let is_inherited = acquire.term.holder.given.is_none();
    let needs_name = acquire.held || acquire.background;
    // A script that runs under `oarlock run` may be unaware of the inherited name, and releases its
    // own leases. It joins the holder's locks instead of making them persistent.
    let only_joins = is_inherited && !needs_name && !enclosing_leases().is_empty();
    if !only_joins && let Some(name) = &name {
        return acquire_kept(globals, &client, acquire, name).await;
    }
    if needs_name {
        return Err(needed_by(if acquire.held { "--held" } else { "--background" }));
    }
    acquire.wait = acquire.wait.min(Duration::from_millis(limits::LONG_WAIT_MS_MAX));
    let ttl_ms = acquire.term.ttl_ms(false)?;
    let wanted = LockRequest { with: acquire.wanted(ttl_ms) };
    let joined = match name {
        Some(name) => join(globals, &client, name, wanted.clone()).await?,
        None => None,
    };
    let leases = match joined {
        Some(leases) => leases,
        None => acquire_lease(globals, &client, wanted).await?,
    };
    match leases.as_slice() {
        [lease] => globals.show(lease, granted),
        _ => globals.show(&Leases { leases }, all_granted),
    }
    Ok(())
}

/// Acquires persistent locks, which the named holder keeps after this process exits.
async fn acquire_kept(
    globals: &GlobalArgs,
    client: &Client,
    acquire: AcquireArgs,
    name: &str,
) -> Result<(), CliError> {
    let caller = Caller::new(globals, acquire.owner.clone(), Some(name.to_owned()));
    let ttl_ms = acquire.term.ttl_ms(true)?;
    // A script that only inherits the name must not change the TTL of the holder's other locks.
    let is_for_lock_only = acquire.term.holder.given.is_none() && ttl_ms != TtlMs::Absent;
    let mut wanted = acquire.wanted(ttl_ms);
    wanted.terms.ttl_scope = is_for_lock_only.then_some(TtlScope::Lock);
    caller.sign(&mut wanted);

    let describe = |lease: &Lease| persistent::granted(lease, name);
    let undo = format!("`oarlock release --as {}` releases all of them", quoted(name));
    let holder = client.without_upgrade_wait().holder(name);
    match persistent::take(globals, &holder, wanted.clone(), describe, &undo).await {
        Err(failure) if failure.may_be_unsupported() => {}
        result => return result,
    }
    let holder = client.holder(name);
    legacy::choose_ttl(&holder, &mut wanted).await?;
    persistent::take(globals, &holder, wanted, describe, &undo).await
}

/// Joins the locks of the holder as a nested `oarlock run` would. Returns `None` if the holder has
/// none of them: the leases must then outlive the pipeline, so they are acquired without its name.
async fn join(
    globals: &GlobalArgs,
    client: &Client,
    name: String,
    mut wanted: LockRequest,
) -> Result<Option<Vec<Lease>>, CliError> {
    let holder = client.holder(&name);
    let WithTerms { request, terms } = &mut wanted.with;
    let others = OtherLeases::read(&holder, &[]).await?;
    if !request.locks.iter().any(|claim| others.cover(&claim.name)) {
        return Ok(None);
    }
    terms.holder = Some(name);
    terms.inside = Some(true);
    if request.ttl_ms == TtlMs::Forever {
        request.ttl_ms = TtlMs::Ms(limits::TTL_MS_MAX);
    }
    let mut inherited = wanted.clone();
    mark_inherited(&mut inherited.with.terms);
    match acquire_lease(globals, &client.without_upgrade_wait(), inherited).await {
        Err(failure) if failure.may_be_unsupported() => {}
        result => return result.map(Some),
    }
    let leases = acquire_lease(globals, client, wanted).await?;
    let is_shared = legacy::joined_parallel_command(&holder, &leases).await;
    if matches!(is_shared, Ok(false)) {
        return Ok(Some(leases));
    }
    for lease in &leases {
        client.release(&lease.lease_id).await?;
    }
    Ok(is_shared.map(|_| None)?)
}

/// Acquires ordinary, non-persistent leases.
async fn acquire_lease(
    globals: &GlobalArgs,
    client: &Client,
    mut wanted: LockRequest,
) -> Result<Vec<Lease>, CliError> {
    let request = &mut wanted.with.request;
    // The id is generated here, so that the error after a lost response can show it to the user.
    let is_new = request.request_id.is_none();
    let mut retry_flags =
        format!("--request-id {}", request.request_id.get_or_insert_with(request_id));
    // With a session, the server defaults to the session's owner.
    if request.owner.is_none() && request.session_id.is_none() {
        // The default owner may contain this process id, and a manual retry must send the same
        // owner.
        let owner = request.owner.insert(default_owner(globals));
        if request.wait_ms > Some(0) {
            resolve_owner(client, owner).await;
        }
        let _ = write!(retry_flags, " --owner {}", quoted(owner));
    }
    let session = if request.wait_ms == Some(0) { None } else { request.session_id.clone() };
    let mut signals = Signals::of(&TERMINATION_SIGNALS);
    let response = tokio::select! {
        response = waiting::acquire(client, &wanted, is_new, |_| {}, async { Some(signals.next().await) }) => response,
        never = keep_alive(client, session) => match never {},
    };
    match response {
        WaitEnd::Granted(leases, _) => Ok(leases),
        WaitEnd::Failed(failed) if matches!(failed.error, ClientError::Unknown(_)) => {
            Err(with_retry_advice(failed.error, &retry_flags))
        }
        WaitEnd::Failed(failed) => Err(wanted.failure(failed)),
        // `acquire` exits with 128 plus the signal number instead of terminating by the signal.
        WaitEnd::Interrupted(failure) => Err(CliError { signal: None, ..failure }),
    }
}

/// Keeps the session of a waiting request alive. The calling script is blocked on this command and
/// may be unable to renew the session itself.
async fn keep_alive(client: &Client, session_id: Option<String>) -> Infallible {
    let Some(session_id) = session_id else { return pending().await };
    loop {
        // Errors are ignored, because the acquire request fails if the session has ended.
        let ttl_ms = client.renew_session(&session_id).await.map_or(0, |session| session.ttl_ms);
        sleep(Duration::from_millis(ttl_ms / 3).max(RENEW_INTERVAL_MIN)).await;
    }
}

/// If the outcome is unknown, adds the flags with which the command can be retried idempotently.
fn with_retry_advice(error: ClientError, retry_flags: &str) -> CliError {
    match error {
        ClientError::Unknown(_) => CliError::unknown(format!(
            "{error}; to retry safely, run the command again with {retry_flags}"
        )),
        error => error.into(),
    }
}

/// Formats a lease. `whose` describes the holder, for example "yours".
fn described(lease: &Lease, whose: &str) -> String {
    let left = lease
        .remaining_ms
        .map_or_else(|| "until released".to_owned(), |ms| format!("for {}", span_ms(ms)));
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
    #[arg(value_name = "LEASE", value_parser = checks::lease_id)]
    lease_id: String,
    /// New owner. Required unless --as or --session is given
    #[arg(long)]
    owner: Option<String>,
    #[command(flatten)]
    term: LeaseArgs,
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

pub(crate) async fn hand_over(
    globals: &GlobalArgs,
    hand_over: HandOverArgs,
) -> Result<(), CliError> {
    let client = globals.client();
    let term = &hand_over.term;
    // An owner names the receiver, whatever name the job has.
    let name = if hand_over.owner.is_some() { term.holder.given.clone() } else { term.holder()? };
    if name.is_none() && hand_over.owner.is_none() && term.session.is_none() {
        return Err(CliError::usage("specify who receives the lock: --owner, --as or --session"));
    }
    let ttl_ms = term.ttl_ms(name.is_some())?;
    let is_for_lock_only = name.is_some() && term.holder.given.is_none() && ttl_ms != TtlMs::Absent;
    let request_id = term.request_id.clone().unwrap_or_else(request_id);
    let request = HandOverRequest {
        ttl_ms,
        metadata: Some(term.metadata()),
        owner: hand_over.owner,
        session_id: hand_over.term.session,
        request_id: Some(request_id.clone()),
    };
    let mut wanted = WithTerms { request: request.clone(), terms: Terms::default() };
    wanted.terms.holder.clone_from(&name);
    wanted.terms.ttl_scope = is_for_lock_only.then_some(TtlScope::Lock);
    let lease_id = &hand_over.lease_id;
    let mut result = client.without_upgrade_wait().hand_over_with_terms(lease_id, wanted).await;
    if result.as_ref().is_err_and(ClientError::may_be_unsupported) {
        let mut request = request;
        if let (TtlMs::Absent, Some(name)) = (ttl_ms, &name) {
            let state = client.holder(name).inspect().await?;
            request.ttl_ms = legacy::default_ttl(state.as_ref(), name)?;
        }
        result = client.hand_over_to(lease_id, name.as_deref(), request).await;
    }
    let (lease, _) =
        result.map_err(|error| with_retry_advice(error, &format!("--request-id {request_id}")))?;
    globals.show(&lease, |lease| {
        described(lease, &format!("{}'s", who(&lease.owner, &lease.metadata)))
    });
    Ok(())
}
