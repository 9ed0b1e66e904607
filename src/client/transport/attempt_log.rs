//! The failures of one request's attempts at different nodes, and the error that describes them.

use tokio::time::Instant;

use crate::call::Call;
use crate::cause::{Cause, Reason};
use crate::error::{ClientError, response_error};
use crate::net::dns;
use crate::transport::backoff::RatePause;
use crate::transport::connection::RawResponse;
use crate::transport::nodes::Nodes;

/// The accumulated failures of one request of a call.
#[derive(Debug)]
pub(crate) struct AttemptLog<'a> {
    pub(crate) call: &'a Call,
    /// The last error of each node, in the order in which the nodes were tried.
    reasons: Vec<(usize, Reason)>,
    rate_pause: RatePause,
}

impl<'a> AttemptLog<'a> {
    pub(crate) fn new(call: &'a Call) -> Self {
        Self { call, reasons: Vec::new(), rate_pause: RatePause::default() }
    }

    /// Records the failure of an attempt, which replaces any earlier failure of the same node.
    pub(crate) fn add(&mut self, node: usize, reason: Reason) {
        match self.reasons.iter_mut().find(|(failed_node, _)| *failed_node == node) {
            Some((_, last_reason)) => *last_reason = reason,
            None => self.reasons.push((node, reason)),
        }
    }

    /// Starts a pause if the response is a rejection for the request rate, and returns its end.
    pub(crate) fn pause_for_rate(
        &mut self,
        node: usize,
        response: &RawResponse,
    ) -> Option<Instant> {
        let retry_at = self.rate_pause.start(response)?;
        let (status, body) = response;
        self.add(node, response_error(*status, body).to_reason());
        Some(retry_at)
    }

    /// The end of the latest pause; `None` if the request has had no rate rejection.
    pub(super) fn pause_ends_at(&self) -> Option<Instant> {
        self.rate_pause.ends_at
    }

    pub(super) fn is_empty(&self) -> bool {
        self.reasons.is_empty()
    }

    pub(super) fn has_failure_of(&self, node: usize) -> bool {
        self.reasons.iter().any(|(failed_node, _)| *failed_node == node)
    }

    /// Builds the error for a request that got no final response. [`Call::final_error`] decides
    /// whether its outcome is unknown.
    pub(crate) fn error(&self, nodes: &Nodes) -> ClientError {
        let mut reason = self.describe(nodes);
        if let Some(hint) = nodes.quorum_hint.text() {
            reason = reason
                .reword(|failures| format!("{hint} ({failures})"))
                .with_causes_of(&Reason::new(Cause::Unavailable, hint));
        }
        ClientError::Unreachable(nodes.binding.explain(reason))
    }

    /// Lists the last failure of each node. Adjacent nodes with the same error are listed together:
    /// "a:1, b:1: no leader; c:1: connection refused".
    fn describe(&self, nodes: &Nodes) -> Reason {
        if nodes.count() == 0 {
            return "no endpoint is configured".into();
        }
        if self.is_empty() {
            return "the timeout elapsed before the first attempt".into();
        }

        // An attempt that waits for a DNS lookup times out like one at an unresponsive node.
        let mut reasons = self.reasons.clone();
        for (node, reason) in &mut reasons {
            if let Some(problem) = dns::lookup_problem(&nodes.first_hop(*node)) {
                *reason = problem;
            }
        }

        let mut descriptions = Vec::new();
        for group in reasons.chunk_by(|(_, left), (_, right)| left == right) {
            let addresses: Vec<&str> = group.iter().map(|(node, _)| nodes.address(*node)).collect();
            let (_, reason) = &group[0];
            descriptions.push(format!("{}: {reason}", addresses.join(", ")));
        }
        let summary = Reason::from(descriptions.join("; "));
        reasons.iter().fold(summary, |summary, (_, reason)| summary.with_causes_of(reason))
    }
}
