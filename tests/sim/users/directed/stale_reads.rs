//! Nodes fall behind while a client writes. The age in each of their stale reads must cover the
//! writes that the read misses (reported as `stale age`).
//!
//! The age is an estimate, which misses a delay that all beacons of a term have had. The episode
//! therefore reads only where the node has received undelayed beacons of the current term, or can
//! detect its own pause.

use std::sync::Mutex;

use futures_util::future::select_all;
use oarlock_client::wire::{HandOverRequest, Lock, Staleness, TtlMs};
use oarlock_client::{Client, ClientError, ListOptions, OverviewOptions};

use super::{Director, LONG_TTL, links, links_between, lock_request};
use crate::disk::Survival;
use crate::faults::Step;
use crate::random::Random;
use crate::trace::lock;
use crate::users::{UserEnv, sleep_ms};

/// The error of the estimate on healthy links, with a wide margin.
const TOLERANCE_MS: u64 = 50;

/// The time without writes at the start of a fault. The beacons of this time have an index that the
/// node has reached, so they determine its age if they arrive late.
const QUIET_MS: u64 = 250;

/// The range of the time between two writes, and between two reads at one node.
const INTERVAL_MS: (u64, u64) = (30, 90);

/// The range of the time for which nodes miss writes. A connection between nodes outlasts it.
const LAG_MS: (u64, u64) = (700, 1_500);

/// The time for which a node receives beacons again, but still no entries.
const BEACONS_ONLY_MS: u64 = 600;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lag {
    /// A follower receives beacons, but no entries.
    Replication,
    /// The same, after a restart.
    Restart,
    /// A follower receives its beacons late, in a burst.
    InboundLinks,
    PausedFollower,
    PausedLeader,
    /// The leader is cut off, with as many followers as leave the others a quorum.
    Minority,
}

/// The lags by what the age has to account for: entries that a node has not applied, beacons that
/// arrive late, and a leader without a quorum.
pub(super) const MISSING_ENTRIES: [Lag; 2] = [Lag::Replication, Lag::Restart];
pub(super) const LATE_BEACONS: [Lag; 2] = [Lag::InboundLinks, Lag::PausedFollower];
pub(super) const FORMER_LEADER: [Lag; 2] = [Lag::PausedLeader, Lag::Minority];

pub(super) async fn run(director: &mut Director, lags: &[Lag]) -> Result<(), ClientError> {
    let lag = *director.random.pick(lags);
    let (leader, followers) = (director.leader, director.draw_followers());
    let lagging = match lag {
        Lag::PausedLeader => vec![leader],
        Lag::Minority => [&[leader], &followers[..followers.len() / 2 - 1]].concat(),
        _ => vec![followers[0]],
    };
    let others = director.nodes_except(&lagging);

    let (name, writer) = (director.unique_name("aged"), director.client_of(&others));
    let guard = lock_request(&writer, &name).acquire().await?;
    let versions = Mutex::new(vec![(director.env.now.ms(), guard.token())]);
    let register = Register { env: director.env.clone(), name, versions };
    let lease_id = guard.leases()[0].lease_id.clone();
    guard.stop_renewing();

    let readers = lagging.iter().map(|node| {
        Box::pin(
            register.read_until_violation(director.client_of(&[*node]), director.random.fork()),
        )
    });
    let reading = select_all(readers.collect::<Vec<_>>());
    let writing = register.write_forever(writer, lease_id, director.random.fork());
    let leadership = director.cluster.leadership_among(&others).await;
    let why = tokio::select! {
        biased;
        () = inject(director, lag, &lagging, &others) => return Ok(()),
        never = writing => never,
        (why, ..) = reading => why,
    };

    // After an election, the first beacon of the term may have been delayed too.
    if lag != Lag::InboundLinks || director.cluster.leadership_among(&others).await == leadership {
        director.env.oracle().report(format!("stale age: with {lag:?} at {lagging:?}, {why}"));
    }
    Ok(())
}

/// Makes the nodes fall behind, and returns when their reads have been checked for long enough.
async fn inject(director: &mut Director, lag: Lag, lagging: &[u64], others: &[u64]) {
    let (cluster, node) = (&director.cluster, lagging[0]);
    let inbound = links(others, lagging);
    let (start, end) = match lag {
        Lag::Replication => (Step::StallReplication(inbound.clone()), None),
        Lag::Restart => {
            cluster.step(Step::StallReplication(inbound.clone())).await;
            let crash = Step::Crash { node, survival: Survival::Everything, away_ms: LAG_MS.1 };
            (crash, Some(Step::Start { node }))
        }
        Lag::InboundLinks => (Step::Cut(inbound.clone()), Some(Step::Heal(inbound.clone()))),
        Lag::PausedFollower | Lag::PausedLeader => {
            (Step::Pause { node }, Some(Step::Resume { node }))
        }
        Lag::Minority => (Step::Cut(links_between(lagging, others)), None),
    };
    cluster.step(start).await;
    cluster.wait_for_leader(others).await;

    // A paused node finds the entries of the first half in its socket.
    let lag_ms = director.random.within(LAG_MS.0, LAG_MS.1);
    sleep_ms(lag_ms / 2).await;
    cluster.step(Step::StallReplication(inbound.clone())).await;
    sleep_ms(lag_ms / 2).await;

    // With its entries, the node would catch up before a read could show a wrong age.
    if let Some(end) = end {
        cluster.step(end).await;
        cluster.step(Step::StallReplication(inbound)).await;
        sleep_ms(BEACONS_ONLY_MS).await;
    }
}

/// A lock that is handed over again and again, so that its fencing token serves as a version.
struct Register {
    env: UserEnv,
    name: String,
    /// The time at which each version was acknowledged, and its fencing token.
    versions: Mutex<Vec<(u64, u64)>>,
}

impl Register {
    async fn write_forever(&self, client: Client, mut lease_id: String, mut random: Random) -> ! {
        sleep_ms(QUIET_MS).await;
        loop {
            let ttl_ms = TtlMs::Ms(LONG_TTL.as_millis() as u64);
            let owner = Some(format!("{}-{}", self.name, self.env.now.ms()));
            let request = HandOverRequest { owner, ttl_ms, ..HandOverRequest::default() };
            if let Ok((lease, _)) = client.hand_over(&lease_id, request).await {
                lock(&self.versions).push((self.env.now.ms(), lease.token));
                lease_id = lease.lease_id;
            }
            sleep_ms(random.within(INTERVAL_MS.0, INTERVAL_MS.1)).await;
        }
    }

    async fn read_until_violation(&self, client: Client, mut random: Random) -> String {
        loop {
            let sent_at = self.env.now.ms();
            if let Ok((shown, age)) = self.read(&client, random.within(0, 3)).await
                && let Err(why) = self.check(shown.as_ref(), age, sent_at)
            {
                return why;
            }
            sleep_ms(random.within(INTERVAL_MS.0, INTERVAL_MS.1)).await;
        }
    }

    /// Reads the lock and the age with one of three endpoints.
    async fn read(
        &self,
        client: &Client,
        endpoint: u64,
    ) -> Result<(Option<Lock>, Option<Staleness>), ClientError> {
        let (locks, age) = match endpoint {
            0 => {
                let shown = client.inspect(&self.name, true).await?;
                let age = shown.staleness_ms;
                (vec![shown], age)
            }
            1 => {
                let options = ListOptions { stale: true, ..ListOptions::default() };
                let listing = client.list(&self.name, options).await?;
                (listing.locks, listing.staleness_ms)
            }
            _ => {
                let options = OverviewOptions { stale: true, ..OverviewOptions::default() };
                let overview = client.overview(&self.name, options).await?;
                (overview.locks.into_iter().map(|it| it.lock).collect(), overview.staleness_ms)
            }
        };
        Ok((locks.into_iter().find(|shown| shown.lock == self.name), age))
    }

    fn check(
        &self,
        shown: Option<&Lock>,
        age: Option<Staleness>,
        sent_at: u64,
    ) -> Result<(), String> {
        let age_ms = match age {
            Some(Staleness::Ms(age_ms)) => age_ms,
            Some(Staleness::Unknown) => return Ok(()),
            // A response without an age claims to be current.
            None => 0,
        };
        let token = shown.and_then(|shown| shown.holders.first()).map_or(0, |holder| holder.token);
        let versions = lock(&self.versions);
        let Some((missed_at, _)) = versions.iter().find(|(_, written)| *written > token) else {
            return Ok(());
        };

        self.env.coverage.reach("a stale read that missed a write");
        let missed_for_ms = sent_at.saturating_sub(*missed_at);
        if missed_for_ms > age_ms.saturating_add(TOLERANCE_MS) {
            return Err(format!("a read of age {age:?} misses a write of {missed_for_ms} ms ago"));
        }
        Ok(())
    }
}
