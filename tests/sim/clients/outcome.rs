//! Converts responses to the observations that clients report to the oracle.

use oarlock_core::ids::LeaseId;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_service::rpc::messages::{ResponseBody, RpcResponse};

use super::work::Request;
use crate::invariants::Observation;

pub(super) fn outcome(reply: &RpcResponse) -> Option<&Outcome> {
    match &reply.body {
        ResponseBody::Outcome(outcome) => Some(outcome),
        _ => None,
    }
}

pub(super) fn conclude_claim(request: &Request, reply: &RpcResponse) -> Observation {
    let grants = match outcome(reply) {
        Some(Outcome::Granted(grants)) => grants.to_vec(),
        Some(Outcome::Rejected(Rejection::LeaseGone(ended))) => {
            return Observation::Gone { lease_id: ended.lease_id };
        }
        other => return Observation::Refused(format!("{other:?}")),
    };
    let (label, first_sent_at) = (request.label.clone(), request.first_sent_at);
    Observation::Granted { label, first_sent_at, repeats: request.repeats, grants }
}

pub(super) fn conclude_release(lease_id: LeaseId, reply: &RpcResponse) -> Observation {
    match outcome(reply) {
        Some(Outcome::Released(_)) => Observation::Released { lease_id },
        other => conclude_rejection(lease_id, other),
    }
}

pub(super) fn conclude_rejection(lease_id: LeaseId, outcome: Option<&Outcome>) -> Observation {
    match outcome {
        Some(Outcome::Rejected(Rejection::LeaseGone(_) | Rejection::LeaseUnknown)) => {
            Observation::Gone { lease_id }
        }
        other => Observation::Refused(format!("{other:?}")),
    }
}
