//! Performs membership changes as an operator would: each request is retried on one node after
//! another until it has taken effect.

use std::time::Duration;

use oarlock_client::wire::{Invitation, InvitationRequest};
use oarlock_client::{Client, ClientError, Options};
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;

/// Deadline of one request. The leader may take a few seconds to promote a learner.
const DEADLINE: Duration = Duration::from_secs(9);

/// Delay between two attempts. Retries continue for `TIMEOUT`, which must outlast concurrent
/// faults.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
const TIMEOUT: Duration = Duration::from_mins(4);

/// Exit code of a node that was removed from the cluster. The next constant must match its log
/// message.
const REMOVED_EXIT_CODE: i32 = 2;
const REMOVED_MESSAGE: &str = "it was removed from this cluster";

/// One step of a membership change, named after the state that it waits for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum MembershipStep {
    Joined,
    Promoted,
    Removed,
    Replaced,
}

impl MembershipStep {
    /// Requests the step, and returns whether it has taken effect. It is safe to retry.
    pub(crate) async fn request(
        self,
        client: &Client,
        new: u64,
        old: u64,
    ) -> Result<bool, ClientError> {
        match self {
            Self::Joined => {
                let known = client.members().await?.members;
                Ok(known.iter().any(|member| member.id == new))
            }
            Self::Promoted => client.promote(new).await.map(|_| true),
            Self::Removed => client.remove_member(old, false).await.map(|_| true),
            Self::Replaced => client.replace_member(old, new).await.map(|_| true),
        }
    }
}

/// Requests a join token. If a response is lost, its token stays unused and the retry creates
/// another.
pub(crate) async fn invite(apis: &[String]) -> Result<Invitation, String> {
    retry_on_each_node("an invitation", apis, |client| async move {
        client.invite(&InvitationRequest::default()).await.map(Some)
    })
    .await
}

/// Sends a request to the nodes round-robin until it yields `Some`, or until `TIMEOUT`. Each
/// attempt opens a new connection, because the previous one may lead to an unresponsive node.
pub(crate) async fn retry_on_each_node<T, F>(
    what: &str,
    apis: &[String],
    send_request: impl Fn(Client) -> F,
) -> Result<T, String>
where
    F: Future<Output = Result<Option<T>, ClientError>>,
{
    let until = Instant::now() + TIMEOUT;
    let mut why = "not yet".to_owned();
    for api in apis.iter().cycle() {
        let endpoints = vec![api.clone()];
        match send_request(Client::new(Options {
            endpoints,
            deadline: DEADLINE,
            ..Options::default()
        }))
        .await
        {
            Ok(Some(response)) => return Ok(response),
            Ok(None) => "not yet".clone_into(&mut why),
            Err(error) => why = error.to_string(),
        }
        if Instant::now() > until {
            break;
        }
        sleep(RETRY_BACKOFF).await;
    }
    Err(format!("{what} did not come about: {why}"))
}

/// Checks that a removed node exits on its own and logs the reason. `logged` is the length of its
/// log before the removal.
pub(crate) async fn check_removed_node_exited(
    cluster: &mut Cluster,
    leaving: usize,
    logged: usize,
) -> Result<(), String> {
    let code = cluster.wait_for_exit(leaving).await?;
    let log = cluster.log_since(leaving, logged);
    if code == REMOVED_EXIT_CODE && log.contains(REMOVED_MESSAGE) {
        return Ok(());
    }
    Err(format!("a node that was removed ended with {code} and said:\n{log}"))
}

/// Waits until every member reports the expected member list, with all members as voters.
pub(crate) async fn wait_for_member_lists(cluster: &Cluster) -> Result<(), String> {
    let mut expected: Vec<(u64, bool)> =
        cluster.members().iter().map(|node| (cluster.id(*node), true)).collect();
    expected.sort_unstable();
    for node in cluster.members() {
        let what = format!("node {} knows {expected:?}", cluster.id(node));
        let (api, expected) = (cluster.endpoints()[node].clone(), &expected);
        retry_on_each_node(&what, &[api], |client| async move {
            let members = client.members().await?.members;
            let mut known: Vec<_> =
                members.iter().map(|member| (member.id, member.voter)).collect();
            known.sort_unstable();
            Ok((known == *expected).then_some(()))
        })
        .await?;
    }
    Ok(())
}
