//! Key-value clients, which increment a counter with compare-and-set.

use std::time::Duration;

use oarlock_core::command::{Mutation, NewTtl, Precondition, Put, Txn, TxnOp};
use oarlock_core::ids::{LeaseId, LockName, Owner, Payload, Token};
use oarlock_core::outcome::{Outcome, TxnOpResult};
use oarlock_core::query::KeyView;
use oarlock_service::rpc::messages::{Query, ResponseBody, RpcRequest, RpcResponse};
use tokio::time::sleep;

use super::outcome::outcome;
use super::work::{Client, REQUEST_TIMEOUT};
use crate::invariants::{KEYS, Observation};

impl Client {
    /// Reads the key, then increments or deletes it on condition that it has not changed.
    pub(super) async fn count(&mut self) {
        let name = LockName::new(&format!("{KEYS}count")).expect("a name");
        let request = RpcRequest::Read(Query::Keys(vec![name.clone()]));
        let mut found = None;
        self.send_request(request, REQUEST_TIMEOUT, |reply| {
            let ResponseBody::Keys(views) = &reply.body else { return refused(reply) };
            found = views.first().cloned();
            match &views[..] {
                [KeyView::Held { token, payload, .. }] => {
                    observed(&name, *token, count_of(payload))
                }
                _ => refused(reply),
            }
        })
        .await;
        // Others may change the key meanwhile.
        sleep(Duration::from_millis(self.random.within(0, 500))).await;
        let (precondition, count) = match found {
            Some(KeyView::Free) => (Precondition::Free, 0),
            Some(KeyView::Held { token, version, payload, .. }) => {
                (Precondition::Seen { token, version }, count_of(&payload))
            }
            _ => return,
        };
        if count > 0 && self.random.per_mille(100) {
            let step = TxnOp { name, precondition, mutation: Mutation::Release };
            self.send_request(transact(step), REQUEST_TIMEOUT, refused).await;
            return;
        }
        self.claims += 1;
        let label = format!("k{}-{}", self.id, self.claims);
        // Writing an identical payload creates no new grant, so the label makes each payload
        // unique.
        let payload = format!("{} {label}", count + 1);
        let put = Put {
            lease_id: LeaseId(self.random.next_u128()),
            owner: Owner::new(&label).expect("an owner"),
            payload: Payload::new(payload.as_bytes()).expect("a payload"),
            ttl: NewTtl::Never,
        };
        let step = TxnOp { name: name.clone(), precondition, mutation: Mutation::Put(put) };
        let conclude = |reply: &RpcResponse| match outcome(reply) {
            Some(Outcome::Transacted(done)) => match done[..] {
                [TxnOpResult::Granted(token)] => observed(&name, token, count + 1),
                _ => refused(reply),
            },
            // The response to a duplicate, after the first response was lost.
            Some(Outcome::Granted(grant)) => observed(&name, grant.token, count + 1),
            _ => refused(reply),
        };
        self.send_request(transact(step), REQUEST_TIMEOUT, conclude).await;
    }
}

fn transact(step: TxnOp) -> RpcRequest {
    RpcRequest::Propose(Txn::new(vec![step]).into())
}

fn observed(name: &LockName, token: Token, count: u64) -> Observation {
    Observation::Count { name: name.clone(), token, count }
}

fn refused(reply: &RpcResponse) -> Observation {
    Observation::Refused(format!("{:?}", reply.body))
}

fn count_of(payload: &Payload) -> u64 {
    let text = std::str::from_utf8(payload.as_bytes()).expect("a number");
    let number = text.split(' ').next().expect("a word");
    number.parse().expect("a number")
}
