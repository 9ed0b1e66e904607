//! Takes locks that a holder with a name keeps after the command has ended: for `acquire --as` and `lock`.

use std::time::Duration;

use oarlock_client::wire::{AcquireManyRequest, Lease, Leases, Queued, TtlMs, WithTerms};
use oarlock_client::{AcquireError, ClientError, Enqueued, HolderClient};

use crate::cli::Failure;
use crate::cli::cluster::target::Target;
use crate::cli::cluster::waiting::{self, LockRequest};
use crate::cli::flags::holder::quoted;
use crate::cli::flags::time::{for_people, ms};
use crate::cli::signals::{Signals, TO_END};

/// The TTL of a new holder whose user names none. It has to cover the time between two jobs.
const TTL: Duration = Duration::from_mins(15);

/// Takes the locks or a place in the background, and prints the result. `describe` is the text for one lease.
///
/// A failure or a signal releases nothing: the lease or the place may be that of another job with the same name.
pub(super) async fn take(
    target: &Target,
    holder: &HolderClient,
    request: WithTerms<AcquireManyRequest>,
    describe: impl Fn(&Lease) -> String,
) -> Result<(), Failure> {
    let wanted = LockRequest { with: request };
    let mut signals = Signals::of(&TO_END);
    let asking = async {
        if wanted.with.terms.background == Some(true) {
            return holder.enqueue(wanted.with.clone()).await;
        }
        waiting::acquire_kept(holder, &wanted).await.map(Enqueued::Granted)
    };
    let answer = tokio::select! {
        answer = asking => answer,
        signal = signals.next() => {
            waiting::clear_line();
            let name = quoted(holder.name());
            let text = format!(
                "interrupted; nothing was released, and a grant of this moment stays: `oarlock release --as {name}` \
                 ends all that this holder has"
            );
            return Err(Failure { signal: None, ..Failure::exit(0, text).by_signal(signal) });
        }
    };
    match answer {
        Ok(Enqueued::Granted(granted)) => match granted.leases.as_slice() {
            [lease] => target.show(lease, &describe),
            _ => target.show(&granted, |Leases { leases }| leases.iter().map(&describe).collect()),
        },
        Ok(Enqueued::Waiting(place)) => target.show(&place, queued),
        Err(AcquireError { error: error @ ClientError::Unknown(_), .. }) => {
            return Err(Failure::unknown(format!("{error}; to find out, repeat the command")));
        }
        Err(failed) => return Err(wanted.failure(failed)),
    }
    Ok(())
}

/// The TTL for a request that names none. It replaces that of the holder, so a holder that keeps locks keeps its TTL.
pub(super) async fn default_ttl(holder: &HolderClient) -> Result<TtlMs, Failure> {
    let state = holder.inspect().await?;
    let keeping = state.filter(|state| {
        state.ttl_ms.is_some() || state.leases.iter().any(|it| !it.inside && it.freeze.is_none())
    });
    let ttl_ms = keeping.map_or(Some(ms(TTL)), |state| state.ttl_ms);
    Ok(ttl_ms.map_or(TtlMs::Forever, TtlMs::Ms))
}

/// A lease of a holder, for people.
pub(super) fn granted(lease: &Lease, holder: &str) -> String {
    let left = lease
        .remaining_ms
        .map_or_else(|| "until released".to_owned(), |ms| format!("for {}", for_people(ms)));
    let Lease { lock, lease_id, token, .. } = lease;
    format!(
        "{lock} is held by {holder} {left}\n  lease  {lease_id}\n  token  {token}\nrelease it: oarlock release {} --as {}\n",
        quoted(lock),
        quoted(holder)
    )
}

fn queued(place: &Queued) -> String {
    let Queued { lock, position, holder, .. } = place;
    format!(
        "{holder} waits for {lock} in the background: place {position}\n  leave the queue: oarlock release {} --as {}\n",
        quoted(lock),
        quoted(holder)
    )
}
