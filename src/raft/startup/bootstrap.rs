//! Forms a new cluster once, and detects when a node must not form one.
//!
//! An empty node probes every configured first member. Once all answer that they are empty and have
//! the same list of members, they listen together for a while. Then the node with the lowest id
//! creates the identities and offers them. Each node saves its identity before it accepts. The node
//! with the lowest id saves its own last and initialises Raft. It offers the same identities until
//! all have them, however slow a disk is. A node that already has an identity while others still
//! wait reports it, so that an attempt interrupted by a crash is completed with the same cluster id.
//!
//! Two signs show that a node is not new but has lost its disk, and its vote with it:
//! - A first member already *runs* a cluster. The node ends, and never takes part again under this
//!   id.
//! - A running cluster calls one of the first members. No cluster is formed, unless a person asks
//!   for it.
//!
//! What no node can find out: whether there was a cluster all of whose members are down or empty.
//! So each birth is logged as a warning.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use oarlock_service::call::NodeId;
use oarlock_service::replicator::BoxFuture;
use oarlock_storage::identity::Identity;
use oarlock_storage::types::Member;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use crate::clock;
use crate::presence::{self, WITH_TOKEN};
use crate::successors;
use crate::transport::Peers;
use crate::transport::claims::Claim;
use crate::transport::inbound::Handlers;
use crate::transport::local::Local;
use crate::transport::wire::ProbeReply;

/// Pause between two rounds of probes.
const ROUND_PAUSE: Duration = Duration::from_millis(100);

/// How long the first members listen, besides two leader leases. A member without a leader calls
/// all others once in each lease, and may wait a second for those that are down.
const LISTEN: Duration = Duration::from_millis(1_500);

/// An offered identity, and where to say whether it was accepted.
type Offer = (Identity, oneshot::Sender<Result<(), String>>);

/// Offers that wait while this node saves one: the sender repeats it every two seconds.
const OFFERS_MAX: usize = 4;

/// What a node knows before its birth, and what it needs.
pub struct Expecting<'a> {
    pub first_members: &'a BTreeMap<NodeId, Member>,
    /// Whether a person asked for a new cluster: the signs of another one do not count then.
    pub is_asked_for: bool,
    pub leader_lease: Duration,
    /// Saves the identity. Returns once it is on the disk.
    pub save: &'a (dyn Fn(Identity) -> BoxFuture<io::Result<()>> + Send + Sync),
    /// Returns 128 random bits.
    pub random: &'a (dyn Fn() -> u128 + Send + Sync),
}

/// Waits until this node has an identity, created here or offered by the first member with the
/// lowest id.
pub async fn await_birth(
    expecting: &Expecting<'_>,
    peers: &Peers,
    handlers: &Handlers,
) -> io::Result<Identity> {
    let (offered, offers) = mpsc::channel(OFFERS_MAX);
    let _ = handlers.birth.set(Box::new(move |identity| {
        let offered = offered.clone();
        Box::pin(async move {
            let (reply, reply_rx) = oneshot::channel();
            let sent = offered.send((identity, reply)).await;
            sent.map_err(|_| "it has an identity by now")?;
            reply_rx.await.unwrap_or_else(|_| Err("it has an identity by now".to_owned()))
        })
    }));
    tokio::select! {
        // An accepted offer ends the search at once: the next answer may come from the cluster that
        // it formed.
        biased;
        born = take_offers(expecting, &peers.local, offers) => born,
        born = look_for_others(expecting, peers) => born,
    }
}

/// Probes the other first members until this node can form a cluster with them. Only the one with
/// the lowest id does.
async fn look_for_others(expecting: &Expecting<'_>, peers: &Peers) -> io::Result<Identity> {
    let Expecting { first_members, is_asked_for, leader_lease, save, random } = *expecting;
    let local = &peers.local;
    let lowest = first_members.keys().next() == Some(&local.node_id);
    let mut rounds = 0_u32;
    let mut minted = None;
    // Since when all first members are there and empty.
    let mut agreed_at: Option<Instant> = None;
    loop {
        tokio::time::sleep(ROUND_PAUSE).await;
        let answers = probe_all(peers, rounds).await;
        rounds = rounds.saturating_add(1);
        // A peer refuses this node if its id was removed.
        presence::refused(local)?;
        answers.iter().try_for_each(|answer| refuse_if_lost(local, answer))?;
        if answers.len() + 1 < first_members.len() || is_claimed(expecting, local, rounds) {
            agreed_at = None;
            continue;
        }
        let now = clock::timer_now();
        let listened = now - *agreed_at.get_or_insert(now);
        if lowest && (is_asked_for || listened >= 2 * leader_lease + LISTEN) {
            let found = answers.iter().find_map(|answer| answer.identity.clone());
            let begun = found.filter(|identity| !identity.joined).or(minted);
            let chosen = begun.unwrap_or_else(|| mint(first_members, is_asked_for, random));
            let identity = Identity { node_id: local.node_id, joined: false, ..chosen };
            minted = Some(identity.clone());
            if offer_all(peers, &identity, is_asked_for).await {
                save(identity.clone()).await?;
                local.set_identity(identity.clone());
                announce(is_asked_for);
                return Ok(identity);
            }
        }
    }
}

/// Saves the first identity that can be accepted, and returns it. It goes on if the sender gives up
/// meanwhile. The next attempt of the sender waits, so that one identity never replaces another.
async fn take_offers(
    expecting: &Expecting<'_>,
    local: &Local,
    mut offers: mpsc::Receiver<Offer>,
) -> io::Result<Identity> {
    while let Some((offer, reply)) = offers.recv().await {
        let is_asked_for = offer.joined;
        let refusal = match local.claims.first() {
            Some(claim) if !is_asked_for => format!("cluster {:032x} calls it", claim.cluster_id),
            Some(_) | None => {
                let identity = Identity { node_id: local.node_id, joined: false, ..offer };
                match (expecting.save)(identity.clone()).await {
                    Ok(()) => {
                        local.set_identity(identity.clone());
                        announce(is_asked_for);
                        // The caller may have given up.
                        let _ = reply.send(Ok(()));
                        return Ok(identity);
                    }
                    Err(error) => format!("it cannot write its identity: {error}"),
                }
            }
        };
        // The caller may have given up.
        let _ = reply.send(Err(refusal));
    }
    Err(io::Error::other("no node can offer an identity"))
}

/// Warns that a cluster begins which knows nothing of an earlier one.
fn announce(is_asked_for: bool) {
    if is_asked_for {
        tracing::info!("a new cluster begins, as it was asked for");
    } else {
        tracing::warn!(
            "A NEW CLUSTER BEGINS: it has no locks, and its fencing tokens begin at 1. If these nodes \
             formed a cluster before, its data is lost: stop them all now and restore a backup, or \
             resources will meet old tokens again"
        );
    }
}

/// Whether a running cluster calls a first member, and no person asked for another one. Logs it
/// after 1, 2, 4, … rounds.
fn is_claimed(expecting: &Expecting<'_>, local: &Local, rounds: u32) -> bool {
    let Some(Claim { cluster_id, by }) = local.claims.first() else { return false };
    if expecting.is_asked_for {
        return false;
    }
    if rounds.is_power_of_two() {
        let lowest = expecting.first_members.keys().next().copied().unwrap_or_default();
        tracing::error!(
            cluster = format!("{cluster_id:032x}"),
            by,
            "NO CLUSTER IS FORMED: node {by} of a running cluster calls these nodes, so they were its \
             members and have lost their disks, or were removed, or have the address of such a node. \
             Let them join that cluster under new ids, with tokens of `oarlock members add`. If it has \
             lost its majority for good, stop its nodes and restore a backup. To begin without its locks, and with tokens from 1, start \
             node {lowest} once with --new-cluster"
        );
    }
    true
}

async fn probe_all(peers: &Peers, rounds: u32) -> Vec<ProbeReply> {
    let mut answers = Vec::new();
    for id in peers.configured() {
        match successors::probe(peers, id).await {
            Ok(reply) => answers.push(reply),
            // Log first after about ten seconds, then at doubling intervals: waiting for the others
            // is normal at first.
            Err(error) if rounds >= 63 && (rounds + 1).is_power_of_two() => {
                tracing::info!(peer = id, %error, "waiting for all first members before forming the cluster");
            }
            Err(_) => {}
        }
    }
    answers
}

/// Fails if the peer runs a cluster already, or is configured to form another one. Notes a running
/// cluster that calls the peer.
fn refuse_if_lost(local: &Local, answer: &ProbeReply) -> io::Result<()> {
    match &answer.identity {
        Some(Identity { joined: true, cluster_id, node_id, members, .. }) if members.is_empty() => {
            local.claims.note(Claim { cluster_id: *cluster_id, by: *node_id });
        }
        Some(Identity { joined: true, cluster_id, .. }) => {
            return Err(io::Error::other(format!(
                "node {} already runs cluster {cluster_id:032x}, and this machine has no data. To let it \
                 join under a new id, start it {WITH_TOKEN}; node_id may stay as it is. If it was node \
                 {} and lost its disk, its vote is lost, too: it must not vote again under that id",
                answer.node_id, local.node_id
            )));
        }
        Some(_) | None => {}
    }
    if answer.first_members != local.first_members {
        return Err(io::Error::other(format!(
            "node {} is configured with other first members than this node: make the `members` \
             lists equal on all nodes",
            answer.node_id
        )));
    }
    Ok(())
}

/// Returns the identity of a new cluster. The last bit of its id says whether a person asked for it.
fn mint(
    first_members: &BTreeMap<NodeId, Member>,
    is_asked_for: bool,
    random: &(dyn Fn() -> u128 + Send + Sync),
) -> Identity {
    let with_instance = |member: &Member| Member { instance_id: random(), ..member.clone() };
    Identity {
        cluster_id: random() & !1 | u128::from(is_asked_for),
        members: first_members.iter().map(|(id, m)| (*id, with_instance(m))).collect(),
        ..Identity::default()
    }
}

async fn offer_all(peers: &Peers, identity: &Identity, is_asked_for: bool) -> bool {
    for id in peers.configured() {
        let offer = Identity { joined: is_asked_for, ..identity.clone() };
        if let Err(error) = peers.offer_birth(id, offer).await {
            tracing::warn!(peer = id, %error, "a first member did not take its identity yet");
            return false;
        }
    }
    true
}

/// Random numbers fetched with one system call. Every acquire needs one.
const RANDOM_AT_ONCE: usize = 64;

thread_local! {
    /// Random numbers that are not used yet.
    static RANDOM: RefCell<Vec<u128>> = const { RefCell::new(Vec::new()) };
}

/// Returns 128 random bits. Panics if the system has no randomness, because ids would not be
/// unique.
pub fn random_u128() -> u128 {
    RANDOM.with_borrow_mut(|unused| {
        loop {
            if let Some(number) = unused.pop() {
                return number;
            }
            let mut bytes = [0; 16 * RANDOM_AT_ONCE];
            let filled = getrandom::fill(&mut bytes);
            assert!(filled.is_ok(), "the system has no randomness: {filled:?}");
            unused.extend(bytes.as_chunks().0.iter().copied().map(u128::from_le_bytes));
        }
    })
}

/// Returns a random number, as for a seed or to tell two processes apart.
pub fn random_u64() -> u64 {
    u64::try_from(random_u128() >> 64).unwrap_or_default()
}

#[cfg(test)]
mod tests;
