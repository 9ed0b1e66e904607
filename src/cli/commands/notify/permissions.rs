//! What the access token of an instance allows: which lock it takes, and whether it may see all that it is to report.
//!
//! An instance checks this at its start. A standby that learnt it at its turn would fail when it is needed.

use oarlock_client::wire::{AcquireRequest, Terms, TtlMs, WithTerms};
use oarlock_client::{Client, ClientError};

use super::{Notify, OWN, TTL};
use crate::cli::Failure;
use crate::cli::flags::time::ms;

pub(super) const SEES_A_PART: &str = "the access token may see only a part of these locks; name a prefix that it covers, \
                                      such as `oarlock notify prod/`";

/// Checks the rights, and returns the name of the lock of the instance that posts. `mark` tells webhooks apart.
///
/// A token with a right over all of [`OWN`] takes the lock that earlier releases take, so that their instances and this one
/// post each notice once. Any other token takes a lock in a folder of its prefix, which other teams need no right for.
pub(super) async fn own_lock(
    client: &Client,
    notify: &Notify,
    mark: &str,
) -> Result<String, Failure> {
    let locks = client.list_visible(&notify.prefix, 1, None).await?;
    if !locks.only.is_empty() {
        return Err(Failure::usage(SEES_A_PART));
    }
    let folder = folder(&notify.prefix);
    let names = match &notify.lock {
        Some(name) => vec![name.clone()],
        None => vec![format!("{OWN}{mark}"), format!("{folder}{mark}")],
    };
    for name in names {
        if may_use(client, &name).await? {
            return Ok(name);
        }
    }
    let scope = notify.lock.as_ref().unwrap_or(&folder);
    Err(Failure::usage(format!(
        "the instance that posts holds a lock: its access token needs the rights acquire:{scope} and inspect:{scope}"
    )))
}

/// The folder for the locks of the instances that report a prefix.
fn folder(prefix: &str) -> String {
    match prefix.trim_matches('/') {
        "" => OWN.to_owned(),
        prefix => format!("{OWN}{prefix}/"),
    }
}

/// Whether the token may take and read a lock.
async fn may_use(client: &Client, name: &str) -> Result<bool, ClientError> {
    let owner = Some("oarlock notify".to_owned());
    let request = AcquireRequest { owner, ttl_ms: TtlMs::Ms(ms(TTL)), ..AcquireRequest::default() };
    let tried = async {
        client.inspect(name, false).await?;
        client.dry_run(name, WithTerms { request, terms: Terms::default() }).await
    };
    match tried.await {
        Ok(found) => Ok(found.obstacles.iter().all(|obstacle| obstacle.kind != "forbidden")),
        // Nodes without dry runs refuse the question. The acquire then has the last word.
        Err(ClientError::Refused(problem)) if problem.kind == "bad-request" => Ok(true),
        Err(ClientError::Refused(problem)) if problem.kind == "forbidden" => Ok(false),
        Err(error) => Err(error),
    }
}
