//! Jobs that share the names of a few holders. They keep locks, work inside them, renew and release by name, and vanish.

use std::sync::atomic::Ordering;
use std::time::Duration;

use oarlock_core::command::{
    AcquireAs, AcquireMany, Change, Claim, Command, Expect, LeaseTerm, Mode, NewTtl, Put, Step,
    Transact,
};
use oarlock_core::ids::{
    HolderName, LeaseId, LockName, Metadata, Owner, Payload, Reason, RequestId,
};
use oarlock_core::named::{
    AcquireWith, AsHolder, HOLDER_KEY, HolderId, LeaseKind, NewHolderTtl, ReleaseHolder,
    RenewHolder, Role, TakeOver, TransactAs,
};
use oarlock_core::outcome::{Grant, Outcome, Rejection};
use oarlock_core::terms::Terms;
use oarlock_core::time::{Grace, HolderTtl, LockDelay, Ttl, Wait};
use oarlock_service::call::{Call, Reply};
use tokio::time::sleep;

use super::Outside;
use super::conclude::outcome;
use super::work::{Client, PATIENT};
use crate::invariants::{ByName, HOLDER_TTL_MS, NAMED, Told};
use crate::random::Random;
use crate::trace::lock;

const HOLDERS: [&str; 3] = ["run-1", "run-2", "run-3"];
const LOCKS: [&str; 2] = ["a", "b"];

impl Client {
    pub(crate) async fn run_by_name(mut self) {
        while !self.stop.load(Ordering::Relaxed) {
            sleep(Duration::from_millis(self.random.within(50, 900))).await;
            let name = *self.random.pick(&HOLDERS);
            let holder = holder_id(name);
            let command = match self.random.within(0, 20) {
                0..6 => {
                    let kind = kept(self.random.per_mille(250));
                    self.acquire_by_name(name, kind)
                }
                6..12 => self.acquire_by_name(name, LeaseKind::Inside),
                12..16 => {
                    let renew = RenewHolder { holder, ttl: NewHolderTtl::Keep, lock: None };
                    Command::RenewHolder(Box::new(renew))
                }
                16..18 => Command::ReleaseHolder(Box::new(ReleaseHolder { holder, lock: None })),
                _ => bind(holder, &mut self.random),
            };
            let is_inside = matches!(&command, Command::AcquireWith(with)
                if with.asked.request.term != LeaseTerm::Forever);
            let hangs_up = self.random.per_mille(100);
            let patience = if hangs_up {
                Duration::from_millis(self.random.within(1, 1_500))
            } else {
                PATIENT
            };
            let told =
                self.ask(Call::Propose(command), patience, |reply| conclude(name, reply)).await;
            if let (true, Told::ByName { what: ByName::Granted(grants), .. }) = (is_inside, told) {
                self.work_inside(grants).await;
            }
        }
    }

    fn acquire_by_name(&mut self, name: &str, kind: LeaseKind) -> Command {
        let random = &mut self.random;
        let locks = if random.per_mille(200) { LOCKS.to_vec() } else { vec![*random.pick(&LOCKS)] };
        let mode = if random.per_mille(400) { Mode::Shared } else { Mode::Exclusive };
        let wait_ms = if random.per_mille(700) { random.within(100, 3_000) } else { 0 };
        let mut with = request(name, kind, &locks, mode, wait_ms, random);
        if locks.len() == 1 && random.per_mille(80) {
            let reason = Reason::new("outage").expect("a reason");
            with.take_over = Some(TakeOver { reason, is_now: random.per_mille(500) });
        }
        Command::AcquireWith(Box::new(with))
    }

    /// Holds inside leases for a moment, and mostly releases them.
    async fn work_inside(&mut self, grants: Vec<Grant>) {
        sleep(Duration::from_millis(self.random.within(0, 600))).await;
        for grant in grants {
            if self.random.per_mille(800) {
                let call = Call::Propose(Command::Release { lease_id: grant.lease_id });
                let node = *self.random.pick(&self.outside.nodes);
                // If the release is lost, the lease expires.
                let _ = self.outside.call(node, call, PATIENT, &mut self.random).await;
            }
        }
    }
}

/// Takes all locks of the holders. After healing they come free, because no holder outlives its TTL.
pub(crate) async fn probe_by_name(outside: Outside, mut random: Random) {
    let locks = [LOCKS[0], LOCKS[1], "state"];
    let with = request("probe", kept(false), &locks, Mode::Exclusive, 20_000, &mut random);
    let node = *random.pick(&outside.nodes);
    let call = Call::Propose(Command::AcquireWith(Box::new(with)));
    let answer = outside.call(node, call, PATIENT, &mut random).await;
    if !matches!(answer.as_ref().map(outcome), Ok(Some(Outcome::GrantedMany(_)))) {
        let why = format!("progress: the locks of holders could not be taken: {answer:?}");
        lock(&outside.witness).complain(why);
    }
}

fn holder_id(name: &str) -> HolderId {
    HolderId { identity: None, name: HolderName::new(name).expect("a name") }
}

fn lock_name(lock: &str) -> LockName {
    LockName::new(&format!("{NAMED}{lock}")).expect("a name")
}

fn kept(is_background: bool) -> LeaseKind {
    let ttl = NewHolderTtl::Ms(HolderTtl::new(HOLDER_TTL_MS).expect("a TTL"));
    LeaseKind::Kept { ttl, is_background }
}

fn request(
    name: &str,
    kind: LeaseKind,
    locks: &[&str],
    mode: Mode,
    wait_ms: u64,
    random: &mut Random,
) -> AcquireWith {
    let claims = locks.iter().map(|lock| Claim {
        lease_id: LeaseId(random.next_u128()),
        name: lock_name(lock),
        mode,
        lock_delay: LockDelay::NONE,
    });
    let request = AcquireMany {
        claims: claims.collect(),
        owner: Owner::new(name).expect("an owner"),
        term: match kind {
            LeaseKind::Kept { .. } => LeaseTerm::Forever,
            LeaseKind::Inside => LeaseTerm::Ttl(Ttl::new(1_500).expect("a TTL")),
        },
        wait: Wait::new(wait_ms).expect("a wait"),
        grace: Grace::new(2_000).expect("a grace"),
        request_id: Some(RequestId(random.next_u128())),
        metadata: Metadata::default().with(HOLDER_KEY, name).expect("metadata"),
    };
    AcquireWith {
        asked: AcquireAs { request, terms: Terms::default() },
        holder: Some(AsHolder { id: holder_id(name), kind, only_if_held: false }),
        take_over: None,
        any_count: None,
    }
}

fn bind(holder: HolderId, random: &mut Random) -> Command {
    let put = Put {
        lease_id: LeaseId(random.next_u128()),
        owner: Owner::new("terraform").expect("an owner"),
        payload: Payload::new(b"a lock document").expect("a payload"),
        ttl: NewTtl::Never,
    };
    let step = Step { name: lock_name("state"), expect: Expect::Free, change: Change::Put(put) };
    let transact = Transact { steps: vec![step], messages: Vec::new() };
    Command::TransactAs(Box::new(TransactAs { transact, holder }))
}

fn conclude(name: &str, reply: &Reply) -> Told {
    let what = match outcome(reply) {
        Some(Outcome::Granted(grant)) => ByName::Granted(vec![*grant.clone()]),
        Some(Outcome::GrantedMany(grants)) => ByName::Granted(grants.clone()),
        Some(Outcome::HolderRenewed(view)) => {
            let kept = view.leases.iter().filter(|lease| {
                matches!(lease.role, Role::Kept { .. }) && lease.grant.deadline == view.deadline
            });
            ByName::Has {
                all: view.leases.iter().map(|lease| lease.grant.token).collect(),
                kept: kept.map(|lease| lease.grant.token).collect(),
            }
        }
        Some(Outcome::HolderReleased { .. } | Outcome::Rejected(Rejection::HolderUnknown)) => {
            ByName::Has { all: Vec::new(), kept: Vec::new() }
        }
        other => return Told::Refused(format!("{other:?}")),
    };
    Told::ByName { holder: name.to_owned(), what }
}
