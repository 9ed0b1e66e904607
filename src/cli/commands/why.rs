//! `oarlock why`: whether a request would get a lock now, and if not, every reason at once.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use clap::Args;
use oarlock_client::wire::{AcquireRequest, DryRun, Freezes, Metadata, TtlMs, WithTerms};
use oarlock_client::{Client, ClientError};
use serde::Serialize;

use crate::cli::Failure;
use crate::cli::cluster::caller::Caller;
use crate::cli::cluster::ci_build;
use crate::cli::cluster::global_args::Target;
use crate::cli::cluster::holder::mark_inherited;
use crate::cli::flags::checks::lock_name;
use crate::cli::flags::holder::OfHolder;
use crate::cli::flags::mode::OfMode;
use crate::cli::flags::terms::OfTerms;
use crate::cli::output::escape::in_one_line;
use crate::cli::output::rejection;
use crate::cli::output::time_format::Clock;

/// Any length will do: nothing is taken.
const TTL_MS: u64 = 30_000;

/// Show whether you would get a lock now, and what keeps you out
///
/// Takes nothing. Name the options of your `oarlock run`, such as --build or --under, to learn about that request;
/// those that only matter after a grant, such as --reason and --min-hold, change nothing.
/// Exits with 0 if it would get its locks, and with 1 if not.
///
/// Example: oarlock why prod/web --build 42
///
/// Example: oarlock why test/env-1 test/env-2 test/env-3 --any
#[derive(Debug, Args)]
pub(crate) struct OfWhy {
    /// Names of the locks
    #[arg(value_name = "NAME", required = true, value_parser = lock_name)]
    names: Vec<String>,
    #[command(flatten)]
    holder: OfHolder,
    #[command(flatten)]
    mode: OfMode,
    #[command(flatten)]
    terms: OfTerms,
}

/// The answer about several locks. The node answers about one at a time, so they are not of one moment.
#[derive(Serialize)]
struct Several {
    would_get: bool,
    /// How many of the locks the request needs.
    needed: usize,
    locks: Vec<DryRun>,
}

pub(crate) async fn why(target: &Target, mut of: OfWhy) -> Result<(), Failure> {
    let ordered = of.terms.ordered(&of.names, of.mode.mode());
    ci_build::complete(&target.client(), ordered, None, &mut of.terms, &mut Vec::new()).await?;
    let Caller { owner, holder, .. } = Caller::new(target, None, of.holder.name()?);
    let mut terms = of.terms.into_terms(&mut Metadata::new());
    terms.inside = holder.is_some().then_some(true);
    let is_inherited = holder.is_some() && of.holder.given.is_none();
    terms.holder = holder;
    let mut names = of.names;
    let mut seen = BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    let count = usize::try_from(terms.count.take().unwrap_or(1)).unwrap_or(usize::MAX);
    let is_pool = terms.any.take() == Some(true);
    let needed = if is_pool { count } else { names.len() };
    if needed > names.len() {
        return Err(Failure::usage(format!(
            "--any {needed} needs the names of at least {needed} locks"
        )));
    }
    let request = AcquireRequest {
        owner,
        ttl_ms: TtlMs::Ms(TTL_MS),
        mode: Some(of.mode.mode()),
        permits: of.mode.permits,
        limit: of.mode.limit,
        ..AcquireRequest::default()
    };
    let legacy = WithTerms { request, terms };
    let mut wanted = legacy.clone();
    wanted.terms.any = is_pool.then_some(true);
    if is_inherited {
        mark_inherited(&mut wanted.terms);
    }
    let client = target.client();
    let mut locks = Vec::new();
    for name in &names {
        let mut result = client.without_upgrade_wait().dry_run(name, wanted.clone()).await;
        if result.as_ref().is_err_and(ClientError::may_be_unsupported) {
            result = client.dry_run(name, legacy.clone()).await;
        }
        locks.push(result.map_err(unchanged)?);
    }
    if target.screen().is_some() {
        for lock in &mut locks {
            use_local_times(&client, lock).await;
        }
    }
    let would_get = locks.iter().filter(|lock| lock.would_get).count() >= needed;
    match locks.as_slice() {
        [lock] => target.show(lock, for_people),
        _ => target.show(&Several { would_get, needed, locks }, of_several),
    }
    if would_get {
        return Ok(());
    }
    Err(Failure::exit(rejection::NOT_NOW, "").with_result())
}

/// A dry run changes nothing, also if its answer is lost.
fn unchanged(error: ClientError) -> ClientError {
    match error {
        ClientError::Unknown(why) => ClientError::Unreachable(why),
        other => other,
    }
}

/// Describes a single freeze as refusals do. Of several, only the node knows which ones stop the request.
async fn use_local_times(client: &Client, found: &mut DryRun) {
    let mut frozen: Vec<_> = found.obstacles.iter_mut().filter(|it| it.kind == "frozen").collect();
    if let [obstacle] = frozen.as_mut_slice()
        && let Ok(Freezes { freezes, .. }) = client.freezes_over(&found.lock).await
        && freezes.len() == 1
    {
        obstacle.text = rejection::frozen(&freezes, &Clock::local());
    }
}

fn of_several(Several { needed, locks, .. }: &Several) -> String {
    let free = locks.iter().filter(|lock| lock.would_get).count();
    let each: String = locks.iter().map(for_people).collect();
    format!("{each}{free} of {} free; the request needs {needed}\n", locks.len())
}

fn for_people(found: &DryRun) -> String {
    if found.would_get {
        return format!("{} is free for this request\n", found.lock);
    }
    let mut text = format!("{} is not free for this request\n", found.lock);
    for obstacle in &found.obstacles {
        let _ = writeln!(text, "  {}: {}", obstacle.kind, in_one_line(&obstacle.text));
    }
    text
}
