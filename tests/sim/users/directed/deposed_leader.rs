//! A leader appends entries, and is replaced before it learns their outcome. Another leader commits
//! them, while their clients still wait at the old one. The oracle checks that no such write is
//! reported as not applied, and that none is applied twice.

use futures_util::future::join_all;
use oarlock_client::Client;

use super::control::{ClusterControl, leadership_of};
use super::{Director, links, links_between, lock_request};
use crate::faults::Step;
use crate::users::connection::Connection;
use crate::users::jobs::is_not_applied;
use crate::users::recipes::Recipe;
use crate::users::wire::Request;
use crate::users::{UserEnv, sleep_ms};

/// The time in which the writes reach the leader's log, and some of its followers.
const APPEND_MS: u64 = 150;

/// Probability, per mille, that a write goes to a follower, which forwards it.
const FORWARDED_PER_MILLE: u64 = 250;

/// How the entries end at the old leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    /// It receives the commit from the next leader.
    Committed,
    /// It begins a planned stop.
    Stopped,
    /// It receives a snapshot that contains them, and so never applies them.
    Superseded,
    /// It truncates them for a leader that is replaced in turn. This needs five nodes.
    Truncated,
}

pub(super) async fn run(director: &mut Director) {
    let (leader, followers) = (director.leader, director.draw_followers());
    let discarded = if followers.len() == 4 { Ending::Truncated } else { Ending::Superseded };
    let endings =
        [discarded, discarded, discarded, Ending::Superseded, Ending::Committed, Ending::Stopped];
    let ending = *director.random.pick(&endings);

    let mut acquires = Vec::new();
    for recipe in director.random.some_of(&Recipe::ALL).into_iter().chain([Recipe::Curl]) {
        let is_forwarded = director.random.per_mille(FORWARDED_PER_MILLE);
        let connection = director.connection_to(if is_forwarded { followers[0] } else { leader });
        let (lock, id) = (director.unique_name("once"), director.unique_name("poller") + ".");
        let mut request = recipe.acquire_lock(&lock, &id);
        if director.random.per_mille(300) {
            request = request.behind(&["SET", "batched", "1", "PX", "100"]);
        }
        acquires.push(acquire(connection, recipe, request, lock, id));
    }
    let (connection, client) = (director.connection_to(leader), director.client_of(&[leader]));
    let (reason, name) = (director.unique_name("call"), director.unique_name("call"));

    // Without acknowledgements, the leader cannot commit. One follower of four is no quorum either.
    let unused_links = if ending == Ending::Truncated {
        links(&director.env.nodes, &followers[1..])
    } else {
        links(&followers, &[leader])
    };
    let cluster = &director.cluster;
    cluster.step(Step::StallReplication(unused_links)).await;

    let replace_leader = async {
        sleep_ms(APPEND_MS).await;
        cluster.step(Step::Cut(links_between(&[leader], &followers))).await;
        if end_entries(cluster, ending, leader, &followers).await {
            director.env.coverage.reach(match ending {
                Ending::Truncated => "a truncated entry that was committed",
                Ending::Superseded => "a proposed entry that a snapshot superseded",
                Ending::Committed | Ending::Stopped => "an entry that the next leader committed",
            });
        }
        cluster.heal().await;
    };
    tokio::join!(
        biased;
        replace_leader,
        join_all(acquires),
        force_release(connection, reason),
        call_with_client(&director.env, &client, &name),
    );
}

/// Lets another leader commit the entries of one that is cut off. Returns whether that has worked.
async fn end_entries(
    cluster: &ClusterControl,
    ending: Ending,
    leader: u64,
    followers: &[u64],
) -> bool {
    if ending == Ending::Truncated {
        return truncate_and_commit(cluster, leader, followers).await;
    }
    if ending == Ending::Stopped {
        cluster.step(Step::Stop { node: leader, away_ms: 0 }).await;
    }
    let Some(successor) = cluster.wait_for_leader(followers).await.and_then(|it| it.leader_id)
    else {
        return false;
    };
    ending != Ending::Superseded || cluster.purge_log_beyond(successor, leader).await
}

/// Plays out figure 8 of the Raft paper. Only the old leader and the first follower have the
/// entries.
async fn truncate_and_commit(cluster: &ClusterControl, leader: u64, followers: &[u64]) -> bool {
    let (keeper, usurper, voters) = (followers[0], followers[1], &followers[2..]);

    // Only the usurper reaches a quorum. It is elected, but its entries reach no voter.
    cluster.step(Step::Cut(links_between(&[keeper], &followers[1..]))).await;
    cluster.step(Step::Cut(links_between(&voters[..1], &voters[1..]))).await;
    let is_elected = cluster
        .wait_until(move |cluster| leadership_of(cluster, usurper).leader_id == Some(usurper))
        .await;
    if !is_elected {
        return false;
    }

    // They replace those of the old leader.
    cluster.step(Step::Heal(links_between(&[leader], &[usurper]))).await;
    let is_truncated = cluster
        .wait_until(move |cluster| {
            cluster.process(leader).last_log() == cluster.process(usurper).last_log()
        })
        .await;

    // Among the other three nodes, the keeper has the longest log.
    cluster.step(Step::Cut(links_between(&[usurper], voters))).await;
    cluster.step(Step::Heal(links_between(&[keeper], voters))).await;
    is_truncated && cluster.wait_for_leader(&[keeper]).await.is_some()
}

/// Sends one acquire of a lock that no other client uses.
async fn acquire(
    mut connection: Connection,
    recipe: Recipe,
    request: Request,
    lock: String,
    id: String,
) {
    let Ok(response) = connection.send(&request).await else { return };
    // After a lost response, the gateway can find that the grant has already ended.
    let has_ended = response.status == 410;
    let is_rejected = response.is_not_applied() || recipe.is_held(&response);
    if recipe.handle_in(&response, &id).is_none() && is_rejected && !has_ended {
        connection.env.oracle().record_rejection(&lock, &id);
    }
}

/// Sends a write that takes effect again if the gateway retries it.
async fn force_release(mut connection: Connection, reason: String) {
    let request = Request::http(format!("DELETE /v1/locks/stuck?all=true&reason={reason}"), "");
    if connection.send(&request).await.is_ok_and(|response| response.is_not_applied()) {
        connection.env.oracle().record_rejected_force_release(&reason);
    }
}

/// Makes one call that the Rust client retries, and one that it must not retry.
async fn call_with_client(env: &UserEnv, client: &Client, name: &str) {
    let (acquired, forced) = tokio::join!(
        biased;
        lock_request(client, name).acquire(),
        client.force_release("stuck", None, name, None),
    );
    if acquired.is_err_and(|error| is_not_applied(&error)) {
        env.oracle().record_rejection(name, name);
    }
    if forced.is_err_and(|error| is_not_applied(&error)) {
        env.oracle().record_rejected_force_release(name);
    }
}
