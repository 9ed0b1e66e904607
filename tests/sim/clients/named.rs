//! Clients that share a few holder names. They acquire persistent locks, run commands under them
//! with an explicit or inherited name, use a pool, renew and release by name, and crash.

use std::sync::atomic::Ordering;
use std::time::Duration;

use oarlock_core::command::{
    Acquire, Claim, Claims, Command, LeaseLifetime, Mode, Mutation, NewTtl, Operation,
    Precondition, Put, Txn, TxnOp,
};
use oarlock_core::ids::{HolderName, LeaseId, LockName, Metadata, Owner, Payload, RequestId};
use oarlock_core::named::{
    AsHolder, HOLDER_KEY, HolderId, HolderRole, LeaseKind, NewHolderTtl, ReleaseHolder, RenewHolder,
};
use oarlock_core::outcome::{Grant, Outcome, Rejection};
use oarlock_core::time::{Grace, HolderTtl, LockDelay, Ttl, Wait};
use oarlock_service::rpc::messages::{RpcRequest, RpcResponse};
use tokio::time::sleep;

use super::ClientEnv;
use super::options::OptionRates;
use super::outcome::outcome;
use super::rollbacks::ROLLBACK_LOCK;
use super::work::{Client, REQUEST_TIMEOUT};
use crate::invariants::joins::{ENCLOSING_KEY, JOB_LOCK, POOL};
use crate::invariants::{ByName, HOLDER_TTL_MS, KIND_KEY, NAMED, Observation};
use crate::random::Random;
use crate::trace::lock;

pub(super) const HOLDERS: [&str; 3] = ["run-1", "run-2", "run-3"];
const LOCKS: [&str; 2] = ["a", "b"];
/// A persistent lock with a short TTL, which must not shorten the other locks of its holder.
const BRIEF_LOCK: &str = "brief";
const BRIEF_TTL_MS: u64 = 300;

impl Client {
    pub(crate) async fn run_by_name(mut self) {
        while !self.stop.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(self.random.within(50, self.habits.pause_ms_max))).await;
            let name = *self.random.pick(&HOLDERS);
            if self.random.per_mille(self.habits.deployment_per_mille) {
                self.deploy(name).await;
                continue;
            }
            match self.random.within(0, 25) {
                0..4 => self.start_tick().await,
                4..6 => self.freeze(lock_name(LOCKS[0])).await,
                6..10 => self.run_nested(name).await,
                _ => {
                    let command = self.command_by_name(name);
                    self.run_command(name, command).await;
                }
            }
        }
    }

    async fn deploy(&mut self, name: &str) {
        let kind = match self.random.within(0, 13) {
            0..6 => persistent(self.random.per_mille(250)),
            6..10 => LeaseKind::CommandScoped,
            _ => LeaseKind::Inherited { enclosing: Vec::new() },
        };
        let now_ms = self.env.now.ms();
        let acquire = deployment(name, kind, &self.option_rates, now_ms, &mut self.random);
        self.run_command(name, acquire.into()).await;
    }

    /// Sends a command, and works under its leases unless they are persistent.
    async fn run_command(&mut self, name: &str, command: Command) {
        let is_inside = matches!(&command.operation, Operation::Acquire(acquire)
            if acquire.lifetime != LeaseLifetime::Forever);
        let grants = self.send_by_name(name, command).await;
        if is_inside {
            self.work_inside(grants).await;
        }
    }

    fn command_by_name(&mut self, name: &str) -> Command {
        let holder = holder_id(name);
        let random = &mut self.random;
        let acquire = match random.within(0, 13) {
            0..4 => {
                let inherited = LeaseKind::Inherited { enclosing: Vec::new() };
                let kind = if random.per_mille(300) { persistent(false) } else { inherited };
                let mut acquire = request(name, kind, &POOL, Mode::Exclusive, 1_500, random);
                acquire.extras_mut().options.is_any = true;
                acquire
            }
            4 => {
                let ttl =
                    NewHolderTtl::AtLeast(HolderTtl::new(BRIEF_TTL_MS).expect("the TTL is valid"));
                let kind = LeaseKind::Persistent { ttl, is_background: false };
                request(name, kind, &[BRIEF_LOCK], Mode::Shared, 0, random)
            }
            5..9 => {
                let renew =
                    RenewHolder { holder, ttl: NewHolderTtl::Keep, lock: None, request_id: None };
                return renew.into();
            }
            9..11 => {
                let request_id = Some(RequestId(random.next_u128()));
                let release =
                    ReleaseHolder { holder, lock: None, only_abandoned: false, request_id };
                return release.into();
            }
            _ => return bind(holder, random),
        };
        acquire.into()
    }

    /// Sends a command, sometimes disconnecting before the response. Returns the granted leases.
    pub(super) async fn send_by_name(&mut self, name: &str, command: Command) -> Vec<Grant> {
        let hangs_up = self.random.per_mille(100);
        let time_limit = if hangs_up {
            Duration::from_millis(self.random.within(1, 1_500))
        } else {
            REQUEST_TIMEOUT
        };
        match self
            .send_request(RpcRequest::Propose(command), time_limit, |reply| conclude(name, reply))
            .await
        {
            Observation::ByName { what: ByName::Granted(grants), .. } => grants,
            _ => Vec::new(),
        }
    }

    /// Runs a command with an inherited name, whose script acquires the same lock again.
    async fn run_nested(&mut self, name: &str) {
        let mut grants: Vec<Grant> = Vec::new();
        for _ in 0..2 {
            let enclosing = grants.iter().map(|grant| grant.lease_id).collect();
            let kind = LeaseKind::Inherited { enclosing };
            let mut acquire =
                request(name, kind, &[JOB_LOCK], Mode::Exclusive, 1_500, &mut self.random);
            if let Some(outer) = grants.first() {
                note(&mut acquire, ENCLOSING_KEY, outer.token.0);
            }
            grants.extend(self.send_by_name(name, acquire.into()).await);
        }
        self.work_inside(grants).await;
    }

    /// Holds leases for a moment, and usually releases them.
    pub(super) async fn work_inside(&mut self, grants: Vec<Grant>) {
        sleep(Duration::from_millis(self.random.within(0, 600))).await;
        for grant in grants {
            if self.random.per_mille(800) {
                // If the release is lost, the lease expires.
                self.propose(Operation::Release { lease_id: grant.lease_id }.into()).await;
            }
        }
    }
}

/// Acquires all locks that named holders use. After healing they must become free, because every
/// holder expires.
pub(crate) async fn probe_by_name(env: ClientEnv, mut random: Random) {
    let locks =
        [LOCKS[0], LOCKS[1], POOL[0], POOL[1], JOB_LOCK, BRIEF_LOCK, ROLLBACK_LOCK, "state"];
    let acquire = request("probe", persistent(false), &locks, Mode::Exclusive, 20_000, &mut random);
    let node = *random.pick(&env.nodes);
    let call = RpcRequest::Propose(acquire.into());
    let answer = env.call(node, call, REQUEST_TIMEOUT, &mut random).await;
    if !matches!(answer.as_ref().map(outcome), Ok(Some(Outcome::Granted(_)))) {
        let why = format!("progress: the locks of holders could not be taken: {answer:?}");
        lock(&env.oracle).report_violation(why);
    }
}

pub(super) fn holder_id(name: &str) -> HolderId {
    HolderId { identity: None, name: HolderName::new(name).expect("the name is valid") }
}

pub(super) fn lock_name(lock: &str) -> LockName {
    LockName::new(&format!("{NAMED}{lock}")).expect("the name is valid")
}

pub(super) fn persistent(is_background: bool) -> LeaseKind {
    let ttl = NewHolderTtl::Ms(HolderTtl::new(HOLDER_TTL_MS).expect("the TTL is valid"));
    LeaseKind::Persistent { ttl, is_background }
}

/// A request for one or both of [`LOCKS`], with random options.
fn deployment(
    name: &str,
    kind: LeaseKind,
    rates: &OptionRates,
    now_ms: u64,
    random: &mut Random,
) -> Acquire {
    let locks = if random.per_mille(rates.both_locks) {
        LOCKS.to_vec()
    } else {
        vec![*random.pick(&LOCKS)]
    };
    let mode = if random.per_mille(rates.shared) { Mode::Shared } else { Mode::Exclusive };
    let wait_ms = if random.per_mille(rates.wait) { random.within(100, 3_000) } else { 0 };
    let mut acquire = request(name, kind, &locks, mode, wait_ms, random);
    rates.add_to(&mut acquire, name, now_ms, random);
    acquire
}

/// Stores a property of the request in its metadata, for the invariants to read.
pub(super) fn note(acquire: &mut Acquire, key: &str, fact: impl std::fmt::Display) {
    let metadata = &mut acquire.metadata;
    *metadata = metadata.with(key, &fact.to_string()).expect("the metadata is valid");
}

pub(super) fn request(
    name: &str,
    kind: LeaseKind,
    locks: &[&str],
    mode: Mode,
    wait_ms: u64,
    random: &mut Random,
) -> Acquire {
    let claims = locks.iter().map(|lock| Claim {
        lease_id: LeaseId(random.next_u128()),
        name: lock_name(lock),
        mode,
        lock_delay: LockDelay::NONE,
    });
    let ttl = LeaseLifetime::Ttl(Ttl::new(1_500).expect("the TTL is valid"));
    let (lifetime, kind_name) = match kind {
        LeaseKind::Persistent { .. } => (LeaseLifetime::Forever, "kept"),
        LeaseKind::CommandScoped => (ttl, "inside"),
        LeaseKind::Inherited { .. } => (ttl, "inherited"),
    };
    let mut acquire = Acquire {
        claims: Claims::List(claims.collect()),
        owner: Owner::new(name).expect("the owner is valid"),
        lifetime,
        wait: Wait::new(wait_ms).expect("the wait is valid"),
        grace: Grace::new(2_000).expect("the grace is valid"),
        request_id: Some(RequestId(random.next_u128())),
        metadata: Metadata::default().with(HOLDER_KEY, name).expect("the metadata is valid"),
        extras: None,
    };

    acquire.extras_mut().holder = Some(AsHolder { id: holder_id(name), kind, only_if_held: false });
    note(&mut acquire, KIND_KEY, kind_name);
    acquire
}

fn bind(holder: HolderId, random: &mut Random) -> Command {
    let put = Put {
        lease_id: LeaseId(random.next_u128()),
        owner: Owner::new("terraform").expect("the owner is valid"),
        payload: Payload::new(b"a lock document").expect("the payload is valid"),
        ttl: NewTtl::Never,
    };
    let step = TxnOp {
        name: lock_name("state"),
        precondition: Precondition::Free,
        mutation: Mutation::Put(put),
    };
    Txn { holder: Some(Box::new(holder)), ..Txn::new(vec![step]) }.into()
}

fn conclude(name: &str, reply: &RpcResponse) -> Observation {
    let what = match outcome(reply) {
        Some(Outcome::Granted(grants)) => ByName::Granted(grants.to_vec()),
        Some(Outcome::HolderRenewed(view)) => {
            let kept = view.leases.iter().filter(|lease| {
                matches!(lease.role, HolderRole::Persistent { .. })
                    && lease.grant.deadline == view.deadline
                    && lease.grant.name != lock_name(BRIEF_LOCK)
            });
            ByName::Has {
                all: view.leases.iter().map(|lease| lease.grant.token).collect(),
                kept: kept.map(|lease| lease.grant.token).collect(),
            }
        }
        Some(Outcome::HolderReleased { .. } | Outcome::Rejected(Rejection::HolderUnknown)) => {
            ByName::Has { all: Vec::new(), kept: Vec::new() }
        }
        other => return Observation::Refused(format!("{other:?}")),
    };
    Observation::ByName { holder: name.to_owned(), what }
}
