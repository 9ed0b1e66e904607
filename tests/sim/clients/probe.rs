//! Checks that a healthy cluster grants every lock.

use oarlock_core::command::{Acquire, Claim, Claims, Command, LeaseLifetime, Mode, Operation};
use oarlock_core::ids::{LeaseId, Owner, RequestId};
use oarlock_core::outcome::Outcome;
use oarlock_core::time::{Grace, LockDelay, Ttl, Wait};
use oarlock_service::rpc::messages::RpcRequest;

use super::ClientEnv;
use super::outcome::outcome;
use super::work::{REQUEST_TIMEOUT, metadata, name_of};
use crate::invariants::Observation;
use crate::random::Random;

/// Acquires and releases a lock. After healing, both must succeed.
pub(crate) async fn probe(env: ClientEnv, number: u64, mut random: Random) {
    let label = format!("probe-{number}");
    let command = Command::from(Acquire {
        claims: Claims::One(Claim {
            lease_id: LeaseId(random.next_u128()),
            name: name_of(number),
            mode: Mode::Exclusive,
            lock_delay: LockDelay::new(0).expect("the delay is valid"),
        }),
        owner: Owner::new(&label).expect("the owner is valid"),
        lifetime: LeaseLifetime::Ttl(Ttl::new(5_000).expect("the TTL is valid")),
        wait: Wait::new(10_000).expect("the wait is valid"),
        grace: Grace::new(2_000).expect("the grace is valid"),
        request_id: Some(RequestId(random.next_u128())),
        metadata: metadata(&label, 0),
        extras: None,
    });
    let node = *random.pick(&env.nodes);
    let sent_at = env.now.ms();
    let answer = env.call(node, RpcRequest::Propose(command), REQUEST_TIMEOUT, &mut random).await;
    let grant = match answer.as_ref().map(outcome) {
        Ok(Some(Outcome::Granted(grants))) => grants[0].clone(),
        other => {
            let why = format!("progress: {} could not be taken: {other:?}", name_of(number));
            return crate::trace::lock(&env.oracle).report_violation(why);
        }
    };
    let (lease_id, grants) = (grant.lease_id, vec![grant]);
    let observed = Observation::Granted { label, first_sent_at: sent_at, repeats: false, grants };
    env.report(number, sent_at, observed);
    env.report(number, env.now.ms(), Observation::Releasing { lease_id });
    let request = RpcRequest::Propose(Operation::Release { lease_id }.into());
    let released = env.call(node, request, REQUEST_TIMEOUT, &mut random).await;
    if !matches!(released.as_ref().map(outcome), Ok(Some(Outcome::Released(_)))) {
        let why = format!("progress: {} was not released: {released:?}", name_of(number));
        crate::trace::lock(&env.oracle).report_violation(why);
    }
}
