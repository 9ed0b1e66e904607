//! Writes by name that a follower forwards, and whose lock changes while they are on their way.

use oarlock_core::command::{Mutation, NewTtl, Precondition, Put, Txn, TxnOp};
use oarlock_core::ids::{Payload, Token};
use oarlock_core::time::PayloadTtl;

use super::*;
use crate::request::Cancellation;

/// The read arrives, and the link stalls with the write on it.
const STALL: [ForwardFailure; 2] = [ForwardFailure::Arrives, ForwardFailure::Stalls];

fn payload(value: &str) -> Payload {
    Payload::new(value.as_bytes()).expect("the payload is valid")
}

fn put(id: u128, value: &str) -> Mutation {
    let owner = Owner::new("me").expect("the owner is valid");
    Mutation::Put(Put { lease_id: LeaseId(id), owner, payload: payload(value), ttl: NewTtl::Never })
}

fn write(precondition: Precondition, mutation: Mutation) -> Command {
    Txn::new(vec![TxnOp { name: name(), precondition, mutation }]).into()
}

fn expire() -> Command {
    let ttl = NewTtl::Ms(PayloadTtl::new(1).expect("the TTL is valid"));
    write(Precondition::Held, Mutation::Write { payload: None, ttl })
}

fn force_all() -> Command {
    let reason = Reason::new("stuck").expect("the reason is valid");
    Operation::ForceRelease { name: name(), target: ForceTarget::All, reason, lock_delay: None }
        .into()
}

fn shared_on(name: LockName, id: u128) -> Command {
    let claim =
        Claim { lease_id: LeaseId(id), name, mode: Mode::Shared, lock_delay: LockDelay::NONE };
    let owner = Owner::new("me").expect("the owner is valid");
    Acquire::new(Claims::One(claim), owner, LeaseLifetime::Forever).into()
}

fn shared(id: u128) -> Command {
    shared_on(name(), id)
}

fn writes_by_name() -> [Command; 6] {
    [
        write(Precondition::Anything, Mutation::Release),
        write(Precondition::IsNot(payload("other")), Mutation::Release),
        write(Precondition::Anything, put(900, "late")),
        write(Precondition::Held, put(900, "late")),
        expire(),
        force_all(),
    ]
}

impl FollowerAndLeader {
    /// Applies a command on both nodes, as replication would.
    fn apply_on_both(&self, command: &Command) {
        for node in [&self.leader_node, &self.follower.local] {
            node.apply(command.clone()).expect("the command has an outcome");
        }
    }

    /// Gives the lock to a new holder without a TTL.
    fn replace_holder(&self, id: u128) {
        self.apply_on_both(&write(Precondition::Anything, put(id, &id.to_string())));
    }

    fn holders(&self) -> Vec<(Token, Option<LeaseTime>)> {
        let lock = self.leader_node.with_machine(|machine| machine.lock(&name(), 10, 0));
        lock.holders.iter().map(|holder| (holder.token, holder.deadline)).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn forwarded_write_of_disconnected_client_spares_next_holder() {
    for command in writes_by_name() {
        let pair = follower_of(&STALL);
        pair.replace_holder(101);
        let cancellation = Cancellation::default();
        let context = RequestContext::default().until(&cancellation);

        let request = RpcRequest::Propose(command.clone());
        let (result, ()) = tokio::join!(pair.local.call_as(&context, request), async {
            sleep(STALL_TIME / 2).await;
            cancellation.cancel();
            pair.replace_holder(102);
        });
        assert_eq!(result, Err(ServiceError::NoLeader), "{command:?}");
        assert_eq!(pair.holders(), [(Token(2), None)], "{command:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn read_that_follows_disconnect_is_not_used_as_condition() {
    for command in writes_by_name() {
        let pair = follower_of(&[ForwardFailure::Stalls]);
        pair.replace_holder(101);
        let cancellation = Cancellation::default();
        let context = RequestContext::default().until(&cancellation);

        let request = RpcRequest::Propose(command.clone());
        let (result, ()) = tokio::join!(pair.local.call_as(&context, request), async {
            sleep(STALL_TIME / 2).await;
            cancellation.cancel();
            pair.replace_holder(102);
        });
        assert_eq!(result, Err(ServiceError::NoLeader), "{command:?}");
        assert_eq!(pair.holders(), [(Token(2), None)], "{command:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn write_of_connected_client_succeeds_after_any_number_of_conflicts() {
    for command in writes_by_name() {
        let pair = follower_of(&STALL.repeat(2));
        pair.replace_holder(101);

        let (result, ()) =
            tokio::join!(submit(&pair.local, RpcRequest::Propose(command.clone())), async {
                for id in [102, 103] {
                    sleep(STALL_TIME * 3 / 4).await;
                    pair.replace_holder(id);
                }
            });
        let is_applied = matches!(result, Ok(Outcome::Transacted(_) | Outcome::ForceReleased(_)));
        assert!(is_applied, "{command:?}: {result:?}");
        assert_ne!(pair.holders(), [(Token(3), None)], "{command:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn follower_returns_same_outcome_as_leader() {
    let held_with = |value| vec![write(Precondition::Free, put(101, value))];
    for state in [vec![], held_with("a"), held_with("other"), vec![shared(101), shared(102)]] {
        for command in writes_by_name() {
            let (forwarding, direct) = (follower_of(&[]), follower_of(&[]));
            for earlier in &state {
                forwarding.apply_on_both(earlier);
                direct.apply_on_both(earlier);
            }

            let request = RpcRequest::Propose(command.clone());
            let expected = submit(&direct.leader, request.clone()).await;
            assert_eq!(submit(&forwarding.local, request).await, expected, "{state:?} {command:?}");
            assert_eq!(forwarding.holders(), direct.holders(), "{state:?} {command:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn force_release_of_shared_lock_ends_holder_that_joined_after_read() {
    let pair = follower_of(&STALL);
    pair.apply_on_both(&shared(101));
    let (result, ()) = tokio::join!(submit(&pair.local, RpcRequest::Propose(force_all())), async {
        sleep(STALL_TIME / 2).await;
        pair.apply_on_both(&shared(102));
    });
    assert!(matches!(&result, Ok(Outcome::ForceReleased(ended)) if ended.len() == 2), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn forwarded_thaw_lifts_only_freezes_that_were_read() {
    let frozen = name().of_freeze();
    let pair = follower_of(&STALL);
    for id in [101, 102] {
        pair.apply_on_both(&shared_on(frozen.clone(), id));
    }
    let mut thaw = force_all();
    if let Operation::ForceRelease { name, .. } = &mut thaw.operation {
        name.clone_from(&frozen);
    }

    let (result, ()) = tokio::join!(submit(&pair.local, RpcRequest::Propose(thaw)), async {
        sleep(STALL_TIME / 2).await;
        pair.apply_on_both(&shared_on(frozen.clone(), 103));
    });
    assert!(matches!(&result, Ok(Outcome::ForceReleased(ended)) if ended.len() == 2), "{result:?}");
    let tokens: Vec<Token> =
        pair.leader_node.with_machine(|machine| machine.tokens_of(&frozen).collect());
    assert_eq!(tokens, [Token(3)]);
}

/// A retry would end nothing, which looks like a conflict, and the next read would show a new holder.
#[tokio::test(start_paused = true)]
async fn write_by_name_is_not_retried_after_lost_response() {
    for command in writes_by_name() {
        let pair = follower_of(&[ForwardFailure::Arrives, ForwardFailure::BrokenAfter]);
        pair.replace_holder(101);
        let result = submit(&pair.local, RpcRequest::Propose(command.clone())).await;
        assert!(matches!(result, Err(ServiceError::Unknown(_))), "{command:?}: {result:?}");
        assert_eq!(pair.follower.sent().len(), 2, "{command:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn write_by_name_whose_read_hangs_is_not_applied() {
    for command in writes_by_name() {
        let pair = follower_of(&[ForwardFailure::Hangs; 10]);
        let result = submit(&pair.local, RpcRequest::Propose(command.clone())).await;
        assert_eq!(result, Err(ServiceError::NoLeader), "{command:?}");
    }
}
