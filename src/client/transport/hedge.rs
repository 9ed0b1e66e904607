//! Hedged requests: sends a request to one node after another, without cancelling earlier attempts,
//! until one returns a final response.
//!
//! ```text
//!  node A  |--- no response ----------------------|  dropped
//!  node B      |--- refuses the connection
//!  node C         |--- responds: the result
//!          |---|  hedging delay
//! ```
//!
//! An unresponsive node costs one hedging delay instead of the whole deadline. When an attempt
//! fails, the next starts immediately. After each round over all nodes the client backs off, so
//! that it does not flood a cluster without a leader.
//!
//! A load balancer or NAT may silently drop pooled connections. An attempt that runs alongside the
//! first one therefore always opens a new connection, at the same endpoint if there is no other.
//!
//! A renewal must succeed soon after an outage ends, and the connections that were opened during
//! the outage may never recover. Such a request has a *resend interval*, after each of which every
//! node gets another attempt, regardless of the backoff and of the attempts in flight.
//!
//! A node that rejects the client certificate is not retried, and the request fails early if no
//! other node accepts the certificate.
//!
//! A rejection for the request rate slows a request down instead of failing it. Every loop that
//! sends attempts passes such a response to [`HedgeConfig::retries_after_pause`], and starts its next
//! attempt through [`hedge`], which waits for the end of the pause.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use oarlock_text::jwt;
use tokio::time::{Instant, sleep, sleep_until};

use crate::cause::Reason;
use crate::clock::deadline_after;
use crate::error::{ClientError, response_error};
use crate::transport::attempt_log::AttemptLog;
use crate::transport::backoff::Backoff;
use crate::transport::budget::HEDGED_ATTEMPTS_MAX;
use crate::transport::connection::{AttemptError, RawResponse, SendState};
use crate::transport::nodes::Nodes;

/// Concurrent attempts allowed even with fewer endpoints. One endpoint may be a load balancer or a
/// DNS name for multiple nodes.
const ATTEMPTS_MIN: usize = 3;
/// Number of hedging delays before a node that is unresponsive on a new connection gets the request
/// on another one. On a reused connection, one hedging delay is enough.
const RECONNECT_AFTER_DELAYS: u32 = 4;
/// Time that must remain for another attempt of a write, unless the hedging delay is shorter.
const WRITE_TIME_LEFT_MIN: Duration = Duration::from_millis(200);

/// The timeouts of one hedged client request: when to try the next node as well, when an attempt
/// has failed, and when to give up.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HedgeConfig {
    /// Deadline for all attempts.
    pub(crate) deadline: Instant,
    /// Time without a response after which the next node is tried as well.
    pub(crate) hedge_delay: Duration,
    /// Time without a response after which an attempt has failed.
    pub(crate) idle_timeout: Duration,
    /// For a renewal or release: the interval at which every node gets another attempt.
    pub(crate) resend_interval: Option<Duration>,
    /// Whether the request is a write.
    pub(crate) is_write: bool,
    /// Whether a node responds by itself. Its silence then says nothing about the quorum.
    pub(crate) is_local: bool,
    /// For an acquire that may wait: the end of its wait.
    pub(crate) wait_ends_at: Option<Instant>,
}

impl HedgeConfig {
    /// Whether another attempt of a write would probably be cut off by the deadline. That would
    /// turn a definite failure into an unknown outcome.
    pub(crate) fn is_too_late(&self, attempt_log: &AttemptLog<'_>, now: Instant) -> bool {
        // A read has no outcome to lose, and every request gets at least one attempt.
        if !self.is_write || attempt_log.is_empty() {
            return false;
        }
        now + self.attempt_time_min() > self.deadline
    }

    /// Postpones the next attempt if the response is a rejection for the request rate. Returns
    /// whether the request should then be retried. If not, the response is like any other 429.
    pub(crate) fn retries_after_pause(
        &self,
        attempt_log: &mut AttemptLog<'_>,
        node: usize,
        response: &RawResponse,
    ) -> bool {
        let Some(retry_at) = attempt_log.pause_for_rate(node, response) else { return false };
        match self.wait_ends_at {
            Some(wait_ends_at) => retry_at < wait_ends_at,
            None => retry_at + self.attempt_time_min() < self.deadline,
        }
    }

    fn attempt_time_min(&self) -> Duration {
        self.hedge_delay.min(WRITE_TIME_LEFT_MIN)
    }
}

/// The input for one attempt of a hedged client request: the target node, and the state in which
/// the attempt records whether the request was sent.
pub(crate) struct AttemptContext {
    pub(crate) node: usize,
    /// Number of earlier attempts still in flight at this node.
    pub(crate) attempts_in_flight: usize,
    /// Whether the attempt runs alongside a first attempt, and so must not reuse a connection.
    pub(crate) is_hedged: bool,
    /// Whether a rate rejection has delayed the request.
    pub(crate) was_paused: bool,
    pub(crate) send_state: Arc<SendState>,
}

/// Formats the error for a node that has not responded since `started_at`.
pub(crate) fn no_response_message(started_at: Instant) -> Reason {
    let elapsed = started_at.elapsed();
    let seconds = elapsed.as_secs_f64().round();
    if seconds >= 1.0 {
        format!("no response within {seconds} s").into()
    } else {
        format!("no response within {} ms", elapsed.as_millis()).into()
    }
}

/// One in-flight attempt of a hedged client request: the node that it targets, its start time and
/// the future of its response.
struct Attempt<F> {
    node: usize,
    is_hedged: bool,
    started_at: Instant,
    send_state: Arc<SendState>,
    response: Pin<Box<F>>,
}

/// The state of one hedged client request. If a node is slow or fails, the request is also sent to
/// the next node while earlier attempts continue, and the first final response wins.
struct HedgedRequest<'a, 'c, F> {
    nodes: &'a Nodes,
    config: HedgeConfig,
    attempt_log: &'a mut AttemptLog<'c>,
    in_flight: Vec<Attempt<F>>,
    tried_this_round: Vec<usize>,
    /// Nodes that would expose the access token, with the error message.
    insecure_nodes: Vec<(usize, String)>,
    /// Nodes that rejected the client certificate, with the error message.
    certificate_rejections: Vec<(usize, String)>,
    /// Nodes that seem to accept the certificate, because the request was sent without a TLS alert.
    reached_nodes: Vec<usize>,
    /// A status 429 response to return as the final result.
    busy_response: Option<RawResponse>,
    /// `None` if no further attempt starts until a running one fails.
    next_attempt_at: Option<Instant>,
    /// The end of the current resend interval, if the request has one.
    resend_at: Option<Instant>,
    backoff: Backoff,
    /// The node whose response is the result.
    winner: Option<usize>,
    has_logged_outage: bool,
}

/// Runs attempts until one succeeds, and returns the node and its result. While one node is slow,
/// the next is tried as well (hedging). If the future is dropped, unresponsive nodes still move
/// back in the order of preference.
pub(crate) async fn hedge<T, F>(
    nodes: &Nodes,
    config: HedgeConfig,
    attempt_log: &mut AttemptLog<'_>,
    attempt: impl Fn(AttemptContext) -> F,
) -> Result<(usize, T), ClientError>
where
    F: Future<Output = Result<T, AttemptError>>,
{
    let mut request = HedgedRequest {
        nodes,
        config,
        attempt_log,
        in_flight: Vec::new(),
        tried_this_round: Vec::new(),
        insecure_nodes: Vec::new(),
        certificate_rejections: Vec::new(),
        reached_nodes: Vec::new(),
        busy_response: None,
        next_attempt_at: Some(Instant::now()),
        resend_at: config.resend_interval.map(deadline_after),
        backoff: Backoff::new(),
        winner: None,
        has_logged_outage: false,
    };

    loop {
        let now = Instant::now();

        // A node responded with 429 (a limit is reached), and no other attempt can take effect.
        // Unlike the failure of a node, that is a definite rejection, and ends the call.
        if let Some((status, body)) = request.busy_response.take() {
            return Err(response_error(status, &body));
        }

        request.record_silence(now);
        request.fail_timed_out_attempts(now);

        // Retries cannot fix a rejected client certificate, or a token that would travel without
        // TLS.
        if let Some(error) = request.configuration_error(now) {
            return Err(error);
        }

        if now >= config.deadline || nodes.count() == 0 {
            request.log_unfinished_attempts();
            return Err(request.attempt_log.error(nodes));
        }

        if request.next_attempt_at.is_some_and(|next_attempt_at| next_attempt_at <= now) {
            request.start_attempt(now, &attempt);
        }

        if request.resend_at.is_some_and(|resend_at| resend_at <= now) {
            request.resend_to_all_nodes(now, &attempt);
        }

        // A response that has arrived takes precedence over a timer that has also expired.
        let wake_at = request.next_timer(now);
        tokio::select! {
            biased;
            (index, result) = first_finished(&mut request.in_flight) => {
                if let Some(success) = request.finish_attempt(index, result) {
                    return Ok(success);
                }
            }
            () = sleep_until_caught_up(wake_at, config.hedge_delay) => {}
        }
    }
}

/// Sleeps until `wake_at`. If the timer fires late, this process was paused or busy, and a response
/// may be unread. The tasks of the connections then get more time, so that no node is blamed.
async fn sleep_until_caught_up(wake_at: Instant, hedge_delay: Duration) {
    sleep_until(wake_at).await;
    let lateness = wake_at.elapsed();
    if lateness >= hedge_delay / 5 {
        sleep(lateness.min(hedge_delay)).await;
    }
}

/// Returns the index and result of the first attempt that finishes.
async fn first_finished<F: Future>(attempts: &mut [Attempt<F>]) -> (usize, F::Output) {
    poll_fn(|context| {
        for (index, attempt) in attempts.iter_mut().enumerate() {
            if let Poll::Ready(result) = attempt.response.as_mut().poll(context) {
                return Poll::Ready((index, result));
            }
        }
        Poll::Pending
    })
    .await
}

impl<F> HedgedRequest<'_, '_, F> {
    /// Whether the node is usable and has no attempt in flight.
    fn is_idle(&self, node: usize) -> bool {
        self.is_usable(node) && self.in_flight.iter().all(|attempt| attempt.node != node)
    }

    /// Whether the node has not failed in a way that a retry would repeat.
    fn is_usable(&self, node: usize) -> bool {
        let mut excluded = self.insecure_nodes.iter().chain(&self.certificate_rejections);
        excluded.all(|(excluded_node, _)| *excluded_node != node)
    }

    /// Returns the most preferred idle node that has not been tried in this round.
    fn untried_node(&self) -> Option<usize> {
        self.nodes
            .most_preferred(|node| self.is_idle(node) && !self.tried_this_round.contains(&node))
    }

    /// Returns the most preferred idle node.
    fn idle_node(&self) -> Option<usize> {
        self.nodes.most_preferred(|node| self.is_idle(node))
    }

    /// Returns an error if the client's own settings make further attempts pointless.
    fn configuration_error(&mut self, now: Instant) -> Option<ClientError> {
        // An attempt that is in flight at another endpoint may still succeed.
        if self.in_flight.is_empty()
            && let Some((_, reason)) = self.insecure_nodes.pop()
        {
            return Some(ClientError::Insecure(reason));
        }
        self.final_certificate_rejection(now).map(ClientError::certificate_rejected)
    }

    /// Returns the first rejection of the client certificate, once every node was tried and none
    /// can still accept the certificate.
    fn final_certificate_rejection(&self, now: Instant) -> Option<String> {
        let (node, reason) = self.certificate_rejections.first()?;

        // A node that accepts the certificate may fail for a temporary reason, such as an election.
        // A reset connection can hide the alert, so a node's later rejection counts instead.
        let is_accepted = self.reached_nodes.iter().any(|node| self.is_usable(*node));
        if is_accepted || self.untried_node().is_some() {
            return None;
        }

        // A node to which the request could not be sent within one hedging delay is treated as
        // down.
        let may_be_accepted = self.in_flight.iter().any(|attempt| {
            attempt.send_state.was_sent() || now < attempt.started_at + self.config.hedge_delay
        });
        if may_be_accepted {
            return None;
        }
        Some(format!("{}: {reason}", self.nodes.address(*node)))
    }

    /// Starts the next attempt, unless it has to be postponed or there is none to start.
    fn start_attempt(&mut self, now: Instant, attempt: &impl Fn(AttemptContext) -> F) {
        // After a 429 for the request rate, the node rejects the request until the pause ends.
        let pause_ends_at = self.attempt_log.pause_ends_at();
        if pause_ends_at.is_some_and(|ends_at| now < ends_at) {
            self.next_attempt_at = pause_ends_at;
            return;
        }

        if self.config.is_too_late(self.attempt_log, now) {
            self.next_attempt_at = None;
            return;
        }

        // No node is usable: each has rejected the client's certificate, or would receive the
        // access token without TLS.
        let Some(node) = self.choose_node() else {
            self.next_attempt_at = None;
            return;
        };

        // A second attempt at the same node is meant to replace a connection that was silently
        // dropped. That is unlikely if the first attempt has a new connection, so the first attempt
        // then gets more time.
        if let [only_attempt] = self.in_flight.as_slice()
            && only_attempt.node == node
            && only_attempt.send_state.has_new_connection()
        {
            let reconnect_at =
                only_attempt.started_at + self.config.hedge_delay * RECONNECT_AFTER_DELAYS;
            if now < reconnect_at {
                self.next_attempt_at = Some(reconnect_at);
                return;
            }
        }

        self.launch(node, now, attempt);
        self.tried_this_round.push(node);
        self.schedule_next_attempt(now, self.config.hedge_delay);
    }

    /// Starts another attempt at every usable node, and the next resend interval.
    fn resend_to_all_nodes(&mut self, now: Instant, attempt: &impl Fn(AttemptContext) -> F) {
        self.resend_at = self.config.resend_interval.map(|interval| now + interval);

        let is_paused = self.attempt_log.pause_ends_at().is_some_and(|ends_at| now < ends_at);
        if is_paused || self.config.is_too_late(self.attempt_log, now) {
            return;
        }

        for node in 0..self.nodes.count() {
            let attempts = || self.in_flight.iter().filter(|other| other.node == node);
            let has_new_attempt = attempts().any(|other| !self.had_fair_time(other.started_at));

            // The node's connection budget is then exhausted, and soon evicts a hedged attempt.
            let is_at_limit = attempts().count() > HEDGED_ATTEMPTS_MAX;
            if self.is_usable(node) && !has_new_attempt && !is_at_limit {
                self.launch(node, now, attempt);
            }
        }
    }

    /// Adds an attempt at this node to those in flight.
    fn launch(&mut self, node: usize, now: Instant, attempt: &impl Fn(AttemptContext) -> F) {
        // An attempt is hedged if it runs alongside an ordinary one, and then avoids reused
        // connections. Once the ordinary attempt has ended, the next one takes its place.
        let attempts_in_flight = self.in_flight.iter().filter(|other| other.node == node).count();
        let is_hedged = self.in_flight.iter().any(|other| !other.is_hedged);
        let send_state = Arc::new(SendState::default());
        let response = Box::pin(attempt(AttemptContext {
            node,
            attempts_in_flight,
            is_hedged,
            was_paused: self.attempt_log.pause_ends_at().is_some(),
            send_state: Arc::clone(&send_state),
        }));
        self.in_flight.push(Attempt { node, is_hedged, started_at: now, send_state, response });
    }

    /// Returns the node for the next attempt, and starts a new round if this one is complete.
    fn choose_node(&mut self) -> Option<usize> {
        if let Some(node) = self.untried_node() {
            return Some(node);
        }

        self.tried_this_round.clear();
        self.backoff.double();
        if let Some(node) = self.idle_node() {
            return Some(node);
        }

        // Every usable node has an attempt in flight. If the endpoint is a load balancer, another
        // connection to it may reach another node.
        self.nodes.most_preferred(|node| self.is_usable(node))
    }

    /// Schedules the next attempt. If a node is left in this round, it starts after `delay`.
    fn schedule_next_attempt(&mut self, now: Instant, delay: Duration) {
        let in_flight = self.in_flight.len();
        self.next_attempt_at = if self.untried_node().is_some() {
            Some(now + delay)
        } else if self.idle_node().is_some() {
            // The next attempt starts a new round.
            Some(now + delay.max(self.backoff.jittered_delay()))
        } else if in_flight == 1 {
            // The only usable node has not responded, perhaps because its connection is dead.
            Some(now + self.config.hedge_delay)
        } else if in_flight < ATTEMPTS_MIN {
            // Each unanswered attempt postpones a further connection to the same nodes.
            let unanswered = u32::try_from(in_flight).unwrap_or(u32::MAX);
            Some(now + self.config.hedge_delay * RECONNECT_AFTER_DELAYS * unanswered)
        } else {
            None
        };
    }

    /// Removes the finished attempt at `index`. Returns its node and value if it has succeeded.
    fn finish_attempt<T>(
        &mut self,
        index: usize,
        result: Result<T, AttemptError>,
    ) -> Option<(usize, T)> {
        let Attempt { node, send_state, .. } = self.in_flight.swap_remove(index);
        match result {
            Ok(value) => {
                // The response covers only this copy of the request. If it is a rejection, the
                // caller must know that another copy can still be applied.
                let has_other_copy = send_state.was_lost()
                    || self.in_flight.iter().any(|attempt| attempt.send_state.was_sent());
                if has_other_copy {
                    self.record_unanswered_copy();
                }

                // Later requests try this node first, unless another node is the known leader.
                self.winner = Some(node);
                self.nodes.promote(node);
                // A response clears the evidence of a lost quorum, unless the request is one that a
                // node serves without the leader (`is_local`).
                if !self.config.is_local {
                    self.nodes.quorum_hint.clear();
                    self.nodes.outage.record_success();
                }
                Some((node, value))
            }
            Err(error) => {
                self.handle_error(node, &send_state, error);
                None
            }
        }
    }

    /// Records what the error of an attempt means for the outcome and for further attempts.
    fn handle_error(&mut self, node: usize, send_state: &SendState, error: AttemptError) {
        // The node may have received the request, on this connection or on one that broke earlier.
        if error.is_ambiguous() || send_state.was_lost() {
            self.record_unanswered_copy();
        }

        let reason = error.clone().into_reason();
        match error {
            AttemptError::Foreign { .. } => {}
            AttemptError::Busy(response) => {
                // The node has responded, so it accepts the client certificate.
                self.record_reached(node);

                // A 429 for the request rate is retried after a pause, if there is time. The node
                // is healthy, so the retry starts a new round there.
                if self.config.retries_after_pause(self.attempt_log, node, &response) {
                    self.nodes.promote(node);
                    self.tried_this_round.clear();
                    self.next_attempt_at = self.attempt_log.pause_ends_at();
                    return;
                }

                // A 429 (a limit is reached) comes from a healthy node, and ends the call as a
                // rejection. That promises that nothing was applied, so keep retrying while another
                // copy can take effect: the limit may clear.
                if !self.attempt_log.call.may_be_applied() && self.in_flight.is_empty() {
                    self.nodes.promote(node);
                    self.busy_response = Some(response);
                    return;
                }
            }
            // A retry would fail in the same way, so these two exclude the node from the call.
            AttemptError::Insecure(reason) => self.insecure_nodes.push((node, reason)),
            AttemptError::CertRejected(reason) => self.certificate_rejections.push((node, reason)),
            // A node that got the request without a TLS alert accepts the certificate. Another
            // node's rejection of the certificate then does not end the call.
            AttemptError::NotApplied(_) | AttemptError::Ambiguous(_) => {
                if send_state.was_sent() {
                    self.record_reached(node);
                }
            }
        }
        self.record_failure(node, reason);
    }

    fn record_reached(&mut self, node: usize) {
        if !self.reached_nodes.contains(&node) {
            self.reached_nodes.push(node);
        }
    }

    /// Records that a node may have a copy of the request whose result is unknown. That makes the
    /// outcome of a write ambiguous, and is harmless for a read.
    fn record_unanswered_copy(&self) {
        if self.config.is_write {
            self.attempt_log.call.record_unresolved();
        }
    }

    /// Continues at the next node without a hedging delay.
    fn record_failure(&mut self, node: usize, reason: Reason) {
        if self.config.wait_ends_at.is_some() {
            let message = format!("{}: {reason}", self.nodes.address(node));
            self.nodes.outage.record_failure(jwt::mask(&message).into_owned());
            if !self.has_logged_outage
                && let Some(error) = self.nodes.outage.last_error()
            {
                self.has_logged_outage = true;
                tracing::warn!("the wait for an oarlock lock keeps retrying: {error}");
            }
        }
        self.attempt_log.add(node, reason);
        self.nodes.demote(node);
        self.schedule_next_attempt(Instant::now(), Duration::ZERO);
    }

    /// Records it as evidence of a lost quorum if a node has had the request for a hedging delay.
    fn record_silence(&self, now: Instant) {
        let is_overdue = |attempt: &Attempt<F>| {
            now >= attempt.started_at + self.config.hedge_delay && attempt.send_state.was_sent()
        };
        if !self.config.is_local && self.in_flight.iter().any(is_overdue) {
            self.nodes.quorum_hint.record_silence();
        }
    }

    /// Cancels the attempts that have reached the idle timeout.
    fn fail_timed_out_attempts(&mut self, now: Instant) {
        let idle_timeout = self.config.idle_timeout;
        while let Some(index) =
            self.in_flight.iter().position(|attempt| attempt.started_at + idle_timeout <= now)
        {
            let Attempt { node, started_at, send_state, .. } = self.in_flight.swap_remove(index);
            if send_state.was_sent() {
                self.record_unanswered_copy();
            }
            self.record_failure(node, no_response_message(started_at));
        }
    }

    /// Logs the attempts that are still in flight at the deadline.
    fn log_unfinished_attempts(&mut self) {
        if self.in_flight.iter().any(|attempt| attempt.send_state.was_sent()) {
            self.record_unanswered_copy();
        }

        for attempt in &self.in_flight {
            // The node has been unresponsive since the oldest of its attempts.
            let node = attempt.node;
            let attempts_at_node = self.in_flight.iter().filter(|other| other.node == node);
            let unresponsive_since =
                attempts_at_node.map(|other| other.started_at).min().unwrap_or(attempt.started_at);

            // Do not let an attempt that has only just started overwrite the node's earlier error.
            if self.had_fair_time(unresponsive_since) || !self.attempt_log.has_failure_of(node) {
                self.attempt_log.add(node, no_response_message(unresponsive_since));
            }
        }
    }

    /// Whether an attempt has had a fair time to complete: 20 % of the hedging delay.
    fn had_fair_time(&self, started_at: Instant) -> bool {
        started_at.elapsed() >= self.config.hedge_delay / 5
    }

    /// The next time at which [`hedge`] has something to do even without a response.
    fn next_timer(&self, now: Instant) -> Instant {
        let mut wake_at = self.config.deadline;
        for starts_at in [self.next_attempt_at, self.resend_at].into_iter().flatten() {
            wake_at = wake_at.min(starts_at);
        }

        // After the hedging delay, an unsent attempt no longer postpones a certificate error. After
        // the idle timeout, any attempt has failed.
        for attempt in &self.in_flight {
            for timeout in [self.config.hedge_delay, self.config.idle_timeout] {
                let expires_at = attempt.started_at + timeout;
                if expires_at > now {
                    wake_at = wake_at.min(expires_at);
                }
            }
        }
        wake_at
    }
}

impl<F> Drop for HedgedRequest<'_, '_, F> {
    /// Demotes the nodes that did not respond, so that later requests start elsewhere. A node that
    /// had very little time keeps its rank, unless this happens repeatedly.
    fn drop(&mut self) {
        if self.in_flight.iter().any(|attempt| attempt.send_state.was_sent()) {
            self.record_unanswered_copy();
        }
        // A caller that drops the call at a deadline of its own gets no error that could say this.
        if self.winner.is_none()
            && let Some(hint) = self.nodes.binding.foreign_hint()
        {
            tracing::warn!("a request to oarlock has ended without a result: {hint}");
        }

        for attempt in &self.in_flight {
            // This node's response on another connection is the result of the call.
            if self.winner == Some(attempt.node) {
                continue;
            }

            // Without a winner, the call was cancelled or has failed. A caller with a very short
            // timeout never gives a hung node a fair time, so its consecutive cancellations are
            // added up.
            let unresponsive_since = if self.winner.is_some() {
                attempt.started_at
            } else {
                self.nodes.record_no_response(attempt.node, attempt.started_at)
            };
            if self.had_fair_time(unresponsive_since) {
                self.nodes.demote(attempt.node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeSet;

    use hyper::StatusCode;

    use oarlock_core::timing::HEDGE_DELAY;

    use super::*;
    use crate::auth::identity::Identity;
    use crate::call::{Call, RESEND_INTERVAL};
    use crate::transport::backoff::{BACKOFF_MAX, BACKOFF_MIN, RETRY_AFTER_MAX, jitter};

    fn nodes(count: usize) -> Nodes {
        let endpoints: Vec<_> = (0..count).map(|node| format!("node{node}:1")).collect();
        Nodes::new(&endpoints, Identity::default())
    }

    fn call() -> Call {
        Call::new(Duration::from_secs(15), Duration::ZERO)
    }

    fn hedge_config() -> HedgeConfig {
        let (deadline, idle_timeout) =
            (deadline_after(Duration::from_secs(15)), Duration::from_secs(12));
        HedgeConfig {
            deadline,
            hedge_delay: HEDGE_DELAY,
            idle_timeout,
            resend_interval: None,
            is_write: true,
            is_local: false,
            wait_ends_at: None,
        }
    }

    /// Sends a request that three nodes always reject for its rate. Returns the error, and the node
    /// and start time of each attempt.
    async fn reject_for_rate(
        config: HedgeConfig,
        call: Call,
        retry_after_ms: u64,
    ) -> (ClientError, Vec<(usize, Duration)>) {
        let problem = serde_json::json!({
            "type": "quota-exceeded", "title": "t", "status": 429, "detail": "too fast",
            "outcome": "not_done", "retry_after_ms": retry_after_ms,
        });
        let started_at = Instant::now();
        let attempts = RefCell::new(Vec::new());
        let attempt = async |context: AttemptContext| {
            attempts.borrow_mut().push((context.node, started_at.elapsed()));
            let response = (StatusCode::TOO_MANY_REQUESTS, problem.to_string().into());
            Err::<(), _>(AttemptError::Busy(response))
        };
        let result = hedge(&nodes(3), config, &mut AttemptLog::new(&call), attempt).await;
        (call.final_error(result.expect_err("every attempt is rejected")), attempts.into_inner())
    }

    #[tokio::test(start_paused = true)]
    async fn rate_rejection_is_retried_at_same_node_and_returned_before_deadline() {
        let config = hedge_config();
        let (error, attempts) = reject_for_rate(config, call(), 4_000).await;
        assert!(
            matches!(&error, ClientError::Refused(problem) if problem.status == 429),
            "{error:?}"
        );
        assert!(Instant::now() < config.deadline);

        assert_eq!(attempts.len(), 4, "{attempts:?}");
        for pair in attempts.windows(2) {
            assert_eq!(pair[0].0, pair[1].0);
            assert!(pair[1].1 > pair[0].1 + Duration::from_secs(4), "{attempts:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn rate_rejection_of_waiting_acquire_is_retried_until_end_of_wait() {
        for (wait_s, expected_attempts) in [(1, 1), (7, 2), (45, 9)] {
            let wait = Duration::from_secs(wait_s);
            let config = HedgeConfig {
                deadline: hedge_config().deadline + wait,
                wait_ends_at: Some(deadline_after(wait)),
                ..hedge_config()
            };
            let started_at = Instant::now();
            let (error, attempts) = reject_for_rate(config, call(), 4_900).await;
            assert!(matches!(error, ClientError::Refused(_)), "{error:?}");
            assert_eq!(attempts.len(), expected_attempts, "{attempts:?}");
            assert!(started_at.elapsed() < wait);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn rate_rejection_after_ambiguous_attempt_is_unknown() {
        let call = call();
        call.record_unresolved();
        let (error, attempts) = reject_for_rate(hedge_config(), call, 4_000).await;
        assert!(matches!(error, ClientError::Unknown(_)), "{error:?}");
        assert_eq!(attempts.len(), 4, "{attempts:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn pause_after_rate_rejection_is_bounded_and_has_jitter() {
        let mut pauses = BTreeSet::new();
        for _ in 0..50 {
            let (_, attempts) = reject_for_rate(hedge_config(), call(), u64::MAX).await;
            pauses.insert(attempts[1].1);
        }
        assert!(pauses.len() > 5, "{pauses:?}");
        assert!(pauses.iter().all(|pause| *pause < RETRY_AFTER_MAX + BACKOFF_MAX), "{pauses:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn attempt_cut_off_by_deadline_keeps_earlier_error() {
        let nodes = nodes(1);
        let tries = std::cell::Cell::new(0);
        let attempt = |_context: AttemptContext| {
            let is_first = tries.replace(tries.get() + 1) == 0;
            async move {
                if is_first {
                    return Err::<(), _>(AttemptError::NotApplied(
                        "its certificate has expired".into(),
                    ));
                }
                std::future::pending().await
            }
        };
        // The second attempt starts within the first backoff.
        let deadline = deadline_after(BACKOFF_MIN + Duration::from_millis(5));
        let reading = HedgeConfig { deadline, is_write: false, ..hedge_config() };
        let failed = hedge(&nodes, reading, &mut AttemptLog::new(&call()), attempt).await;
        let Err(ClientError::Unreachable(reason)) = failed else { panic!("no node answers") };
        assert!(
            tries.get() == 2 && reason.to_string().ends_with("its certificate has expired"),
            "{reason}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn write_is_not_retried_just_before_deadline() {
        for deadline_ms in (300..3_000).step_by(10) {
            let attempt = async |context: AttemptContext| {
                context.send_state.record_sent();
                sleep(Duration::from_millis(100)).await;
                Err::<(), _>(AttemptError::NotApplied("at a limit".into()))
            };
            let hedge_config = HedgeConfig {
                deadline: deadline_after(Duration::from_millis(deadline_ms)),
                ..hedge_config()
            };
            let call = call();
            let failed = hedge(&nodes(1), hedge_config, &mut AttemptLog::new(&call), attempt).await;
            assert!(failed.is_err() && !call.may_be_applied(), "{deadline_ms}: {failed:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn identical_node_errors_are_merged() {
        let (error, _) = fail("down,down").await;
        assert_eq!(error.to_string().matches("refused").count(), 1, "{error}");
        assert!(error.to_string().contains("node0:1") && error.to_string().contains("node1:1"));
    }

    /// Sends a request to fake nodes described by a list such as `silent,good`.
    async fn ask(nodes: &Nodes, kinds: &str) -> (Result<usize, ClientError>, Duration) {
        let began = Instant::now();
        let attempt = async |context: AttemptContext| match kinds.split(',').nth(context.node) {
            Some("good") => Ok(()),
            Some("down") => Err(AttemptError::NotApplied("refused".into())),
            _ => std::future::pending().await,
        };
        let won = hedge(nodes, hedge_config(), &mut AttemptLog::new(&call()), attempt).await;
        (won.map(|(node, ())| node), began.elapsed())
    }

    /// Returns the error and duration of a request to fake nodes. Kind `other` rejects the client
    /// certificate.
    async fn fail(kinds: &str) -> (ClientError, Duration) {
        let began = Instant::now();
        let attempt = async |context: AttemptContext| match kinds.split(',').nth(context.node) {
            Some("other") => Err::<(), _>(AttemptError::CertRejected("it was revoked".to_owned())),
            Some("down") => Err(AttemptError::NotApplied("refused".into())),
            Some("leaderless") => {
                context.send_state.record_sent();
                Err(AttemptError::NotApplied("no leader".into()))
            }
            _ => std::future::pending().await,
        };
        let nodes = nodes(kinds.split(',').count());
        let failed = hedge(&nodes, hedge_config(), &mut AttemptLog::new(&call()), attempt).await;
        (failed.map(drop).expect_err("no node answers"), began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn certificate_rejected_by_all_nodes_fails_fast() {
        for (kinds, within) in [
            ("other", Duration::ZERO),
            ("other,other,other", Duration::ZERO),
            ("down,other,down", Duration::ZERO),
            ("silent,other,silent", 3 * HEDGE_DELAY),
        ] {
            let (error, took) = fail(kinds).await;
            assert!(
                error.is_certificate_rejected() && error.to_string().contains("revoked"),
                "{error:?}"
            );
            assert!(took <= within, "{kinds}: {took:?}");
        }
        // A node that accepts it may have a leader soon.
        let (error, took) = fail("other,leaderless").await;
        assert!(matches!(error, ClientError::Unreachable(_)), "{error:?}");
        assert!(took >= Duration::from_secs(15), "{took:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn certificate_rejection_after_reset_connection_fails_fast() {
        let is_first = std::cell::Cell::new(true);
        let attempt = async |context: AttemptContext| {
            context.send_state.record_sent();
            if is_first.replace(false) {
                return Err::<(), _>(AttemptError::Ambiguous("connection reset".into()));
            }
            Err(AttemptError::CertRejected("it has expired".to_owned()))
        };
        let failed = hedge(&nodes(3), hedge_config(), &mut AttemptLog::new(&call()), attempt).await;
        assert!(failed.as_ref().is_err_and(ClientError::is_certificate_rejected), "{failed:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn renewal_is_resent_to_every_node_at_steady_pace() {
        for kinds in ["silent", "down", "silent,silent,silent", "down,silent,down"] {
            let nodes = nodes(kinds.split(',').count());
            let interval = RESEND_INTERVAL / 2;
            let deadline = deadline_after(7 * interval);
            let config =
                HedgeConfig { deadline, resend_interval: Some(interval), ..hedge_config() };

            let started_at = RefCell::new(vec![Instant::now(); nodes.count()]);
            let gap_max = interval + HEDGE_DELAY / 5;
            let attempt = async |context: AttemptContext| {
                let gap = started_at.borrow()[context.node].elapsed();
                assert!(gap <= gap_max, "{kinds}: {gap:?}");
                started_at.borrow_mut()[context.node] = Instant::now();
                match kinds.split(',').nth(context.node) {
                    Some("down") => Err::<(), _>(AttemptError::NotApplied("refused".into())),
                    _ => std::future::pending().await,
                }
            };
            hedge(&nodes, config, &mut AttemptLog::new(&call()), attempt)
                .await
                .expect_err("no node responds");
            assert!(started_at.borrow().iter().all(|last| last.elapsed() <= gap_max), "{kinds}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn resent_attempts_in_flight_are_bounded() {
        let config = HedgeConfig { resend_interval: Some(BACKOFF_MIN), ..hedge_config() };
        let attempt = async |context: AttemptContext| {
            assert!(context.attempts_in_flight <= HEDGED_ATTEMPTS_MAX);
            std::future::pending::<Result<(), _>>().await
        };
        hedge(&nodes(1), config, &mut AttemptLog::new(&call()), attempt)
            .await
            .expect_err("no node responds");
    }

    #[tokio::test(start_paused = true)]
    async fn late_timer_is_not_blamed_on_the_node() {
        let attempts = std::cell::Cell::new(0);
        let attempt = async |_: AttemptContext| {
            attempts.set(attempts.get() + 1);
            // The process is paused, and then needs a moment to read the response.
            tokio::time::advance(4 * HEDGE_DELAY).await;
            sleep(Duration::from_millis(10)).await;
            Ok(())
        };
        let result = hedge(&nodes(3), hedge_config(), &mut AttemptLog::new(&call()), attempt).await;
        assert_eq!((result.expect("the request is answered").0, attempts.get()), (0, 1));
    }

    #[test]
    fn backoff_has_jitter() {
        let drawn: Vec<Duration> = (0..200).map(|_| jitter(BACKOFF_MAX)).collect();
        assert!(drawn.iter().all(|pause| (BACKOFF_MAX / 2..=BACKOFF_MAX).contains(pause)));
        let (least, most) = (drawn.iter().min(), drawn.iter().max());
        let spread = most.zip(least).map(|(most, least)| most.saturating_sub(*least));
        assert!(spread.is_some_and(|spread| spread > BACKOFF_MAX / 4));
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_node_costs_one_hedge_delay_once() {
        let nodes = nodes(3);
        let (won, took) = ask(&nodes, "silent,silent,good").await;
        assert_eq!(won.expect("the request is answered"), 2);
        assert!((2 * HEDGE_DELAY..3 * HEDGE_DELAY).contains(&took), "{took:?}");
        let (won, took) = ask(&nodes, "silent,silent,good").await;
        assert_eq!((won.expect("the request is answered"), took), (2, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn down_node_adds_no_delay() {
        let (won, took) = ask(&nodes(3), "down,down,good").await;
        assert_eq!((won.expect("the request is answered"), took), (2, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_request_demotes_unresponsive_node() {
        let nodes = nodes(2);
        let given_up = tokio::time::timeout(HEDGE_DELAY / 2, ask(&nodes, "silent,good")).await;
        assert!(given_up.is_err());
        assert_eq!(ask(&nodes, "silent,good").await.1, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_back_off_and_stop_at_deadline() {
        let tries = std::sync::atomic::AtomicUsize::new(0);
        let attempt = async |_: AttemptContext| {
            tries.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            Err::<(), _>(AttemptError::NotApplied("no leader".into()))
        };
        let nodes = nodes(3);
        let began = Instant::now();
        let lost = hedge(&nodes, hedge_config(), &mut AttemptLog::new(&call()), attempt).await;
        assert!(matches!(lost, Err(ClientError::Unreachable(_))), "{lost:?}");
        assert!((15..=16).contains(&began.elapsed().as_secs()));
        // The backoff grows from 50 ms to 1 s, with jitter.
        let tries = tries.into_inner();
        assert!((45..=120).contains(&tries), "{tries} tries");
    }
}
