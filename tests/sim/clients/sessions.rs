//! Session actions: open, renew, close, or abandon until expiry.

use oarlock_core::command::{Command, OpenSession, Operation};
use oarlock_core::ids::{Metadata, Owner, RequestId, SessionId};
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_core::time::Ttl;
use oarlock_service::rpc::messages::{RpcRequest, RpcResponse};

use super::outcome::outcome;
use super::work::{Client, REQUEST_TIMEOUT};
use crate::invariants::Observation;

impl Client {
    pub(super) async fn renew_session(&mut self) {
        let Some((session_id, ttl_ms)) = self.session else { return };
        let _in_flight = self.env.coverage.renewing();
        let request = RpcRequest::Propose(Operation::RenewSession { session_id }.into());
        let conclude = |reply: &RpcResponse| match outcome(reply) {
            Some(Outcome::SessionRenewed(_)) => Observation::Session { session_id, ttl_ms },
            other => Observation::Refused(format!("{other:?}")),
        };
        self.send_request(request, REQUEST_TIMEOUT, conclude).await;
    }

    /// Opens a session, or renews, closes or abandons the current one.
    pub(super) async fn change_session(&mut self) {
        let Some((session_id, _)) = self.session else { return self.open_session().await };
        match self.random.within(0, 10) {
            0..4 => self.renew_session().await,
            4..8 => {
                self.session = None;
                let request = RpcRequest::Propose(Operation::CloseSession { session_id }.into());
                let conclude = |reply: &RpcResponse| match outcome(reply) {
                    Some(Outcome::SessionClosed { .. }) => {
                        Observation::SessionClosed { session_id }
                    }
                    other => Observation::Refused(format!("{other:?}")),
                };
                self.send_request(request, REQUEST_TIMEOUT, conclude).await;
            }
            _ => self.session = None,
        }
    }

    async fn open_session(&mut self) {
        self.claims += 1;
        let (session_id, ttl_ms) =
            (SessionId(self.random.next_u128()), self.random.within(1_500, 5_000));
        let label = format!("s{}-{}", self.id, self.claims);
        let command = Command::from(OpenSession {
            session_id,
            owner: Owner::new(&label).expect("the owner is valid"),
            ttl: Ttl::new(ttl_ms).expect("the TTL is valid"),
            request_id: Some(RequestId(self.random.next_u128())),
            metadata: Metadata::default(),
        });
        let conclude = |reply: &RpcResponse| match outcome(reply) {
            Some(Outcome::SessionOpened(_)) => Observation::Session { session_id, ttl_ms },
            // An earlier attempt opened the session, and it has ended since.
            Some(Outcome::Rejected(Rejection::SessionGone { .. })) => {
                Observation::SessionClosed { session_id }
            }
            other => Observation::Refused(format!("{other:?}")),
        };
        let observed =
            self.send_request(RpcRequest::Propose(command), REQUEST_TIMEOUT, conclude).await;
        if matches!(observed, Observation::Session { .. }) {
            self.session = Some((session_id, ttl_ms));
        }
    }
}
