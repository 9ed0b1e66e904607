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
//! A node that rejects the client certificate is not retried, and the request fails early if no
//! other node accepts the certificate.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use oarlock_text::jwt;
use tokio::time::{Instant, sleep, sleep_until};

use crate::error::{ClientError, response_error};
use crate::transport::connection::{AttemptError, RawResponse, SendState};
use crate::transport::nodes::Nodes;

/// Time without a response after which the request is also sent to the next node. A healthy node
/// responds within a few milliseconds, but a shorter delay would duplicate requests whenever a disk
/// is slow.
pub(crate) const HEDGE_DELAY: Duration = Duration::from_millis(250);
/// Initial backoff between rounds. Doubles up to [`BACKOFF_MAX`], with jitter.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum backoff between rounds.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Concurrent attempts allowed even with fewer endpoints. One endpoint may be a load balancer or a
/// DNS name for multiple nodes.
const ATTEMPTS_MIN: usize = 3;
/// Number of hedging delays before a node that is unresponsive on a new connection gets the request
/// on another one. On a reused connection, one hedging delay is enough.
const AGAIN_AFTER: u32 = 4;
/// Time that must remain for another attempt of a write, unless the hedging delay is shorter.
const LAST_TRY: Duration = Duration::from_millis(200);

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
    /// Whether the request is a write.
    pub(crate) is_write: bool,
}

impl HedgeConfig {
    /// Whether another attempt of a write would probably be cut off by the deadline. That would
    /// turn a definite failure into an unknown outcome.
    pub(crate) fn is_too_late(&self, attempt_log: &AttemptLog, now: Instant) -> bool {
        self.is_write
            && !attempt_log.reasons.is_empty()
            && now + self.hedge_delay.min(LAST_TRY) > self.deadline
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
    pub(crate) send_state: Arc<SendState>,
}

/// The accumulated failures of one client request's attempts at different nodes. If no attempt
/// succeeds, they determine the error and whether the outcome is unknown.
#[derive(Debug, Default)]
pub(crate) struct AttemptLog {
    /// The last error of each node, in the order in which the nodes were tried.
    reasons: Vec<(usize, String)>,
    /// Whether an attempt without a definite response may still take effect.
    pub(crate) is_ambiguous: bool,
}

impl AttemptLog {
    pub(crate) fn add(&mut self, node: usize, reason: String) {
        match self.reasons.iter_mut().find(|(it, _)| *it == node) {
            Some((_, last)) => *last = reason,
            None => self.reasons.push((node, reason)),
        }
    }

    fn names(&self, node: usize) -> bool {
        self.reasons.iter().any(|(it, _)| *it == node)
    }

    /// Builds the error for a request that got no final response. Adjacent nodes with the same
    /// error are listed together.
    pub(crate) fn error(&self, nodes: &Nodes) -> ClientError {
        let each = |alike: &[(usize, String)]| {
            let addresses: Vec<&str> = alike.iter().map(|(node, _)| nodes.address(*node)).collect();
            format!("{}: {}", addresses.join(", "), alike[0].1)
        };
        let reason = match self.reasons.as_slice() {
            [] if nodes.count() == 0 => "no endpoint is configured".to_owned(),
            [] => "the timeout elapsed before the first attempt".to_owned(),
            reasons => reasons.chunk_by(|a, b| a.1 == b.1).map(each).collect::<Vec<_>>().join("; "),
        };
        // A JWT may have been given as an endpoint.
        let masked = jwt::mask(&reason).into_owned();
        if self.is_ambiguous {
            ClientError::Unknown(masked)
        } else {
            ClientError::Unreachable(masked)
        }
    }
}

/// Returns the instant `span` from now, capped to avoid overflow.
pub(crate) fn deadline_after(span: Duration) -> Instant {
    // Longer than the longest wait in a queue, and short enough not to overflow.
    const TWENTY_YEARS: Duration = Duration::from_hours(20 * 365 * 24);
    Instant::now() + span.min(TWENTY_YEARS)
}

/// Formats the error for a node that has not responded since `began`.
pub(crate) fn no_response_message(began: Instant) -> String {
    let silence = began.elapsed();
    match silence.as_secs_f64().round() {
        seconds if seconds >= 1.0 => format!("no response within {seconds} s"),
        _ => format!("no response within {} ms", silence.as_millis()),
    }
}

/// Returns a random duration between 50 % and 100 % of `pause`, so that clients do not retry in
/// lockstep.
pub(crate) fn jitter(pause: Duration) -> Duration {
    let mut byte = [255; 1];
    // If this fails, the full duration is used.
    let _ = getrandom::fill(&mut byte);
    pause / 2 + pause * u32::from(byte[0]) / 510
}

/// The exponentially growing delay before the client retries a request after it has failed at all
/// nodes.
pub(crate) struct Backoff {
    next: Duration,
    tries: usize,
}

impl Backoff {
    pub(crate) fn new() -> Self {
        Self { next: BACKOFF_MIN, tries: 0 }
    }

    fn draw(&self) -> Duration {
        jitter(self.next)
    }

    fn lengthen(&mut self) {
        self.next = BACKOFF_MAX.min(self.next * 2);
    }

    /// Counts a failure, and sleeps if it completes a round.
    pub(crate) async fn after_failure(&mut self, nodes: &Nodes) {
        self.tries += 1;
        if self.tries.is_multiple_of(nodes.count().max(1)) {
            sleep(self.draw()).await;
            self.lengthen();
        }
    }
}

/// One in-flight attempt of a hedged client request: the node that it targets, its start time and
/// the future of its response.
struct Attempt<F> {
    node: usize,
    is_hedged: bool,
    began: Instant,
    send_state: Arc<SendState>,
    reply: Pin<Box<F>>,
}

/// The state of one hedged client request. If a node is slow or fails, the request is also sent to
/// the next node while earlier attempts continue, and the first final response wins.
struct HedgedCall<'a, F> {
    nodes: &'a Nodes,
    hedge_config: HedgeConfig,
    attempt_log: &'a mut AttemptLog,
    running: Vec<Attempt<F>>,
    /// Nodes already tried in this round.
    tried: Vec<usize>,
    /// Nodes that would expose the access token, with the error message.
    barred: Vec<(usize, String)>,
    /// Nodes that rejected the client certificate, with the error message.
    uncertified: Vec<(usize, String)>,
    /// Whether some node has read the request, and thus accepts the certificate.
    is_accepted: bool,
    /// A status 429 response to return as the final result.
    busy: Option<RawResponse>,
    next: Option<Instant>,
    backoff: Backoff,
    winner: Option<usize>,
}

/// Runs attempts until one succeeds, and returns the node and its result. If the future is dropped,
/// unresponsive nodes are still demoted.
pub(crate) async fn hedge<T, F>(
    nodes: &Nodes,
    hedge_config: HedgeConfig,
    attempt_log: &mut AttemptLog,
    attempt: impl Fn(AttemptContext) -> F,
) -> Result<(usize, T), ClientError>
where
    F: Future<Output = Result<T, AttemptError>>,
{
    let mut hedge = HedgedCall {
        nodes,
        hedge_config,
        attempt_log,
        running: Vec::new(),
        tried: Vec::new(),
        barred: Vec::new(),
        uncertified: Vec::new(),
        is_accepted: false,
        busy: None,
        next: Some(Instant::now()),
        backoff: Backoff::new(),
        winner: None,
    };
    loop {
        let now = Instant::now();
        if let Some((status, body)) = hedge.busy.take() {
            return Err(response_error(status, &body));
        }
        hedge.fail_timed_out(now);
        if hedge.running.is_empty()
            && let Some((_, reason)) = hedge.barred.pop()
        {
            let error = if hedge.attempt_log.is_ambiguous {
                ClientError::Unknown
            } else {
                ClientError::Insecure
            };
            return Err(error(reason));
        }
        if let Some(reason) = hedge.no_certificate(now) {
            let error = if hedge.attempt_log.is_ambiguous {
                ClientError::Unknown
            } else {
                ClientError::certificate_rejected
            };
            return Err(error(reason));
        }
        if now >= hedge_config.deadline || nodes.count() == 0 {
            hedge.give_up();
            return Err(hedge.attempt_log.error(nodes));
        }
        if hedge.next.is_some_and(|next| next <= now) {
            hedge.start(now, &attempt);
        }
        let wake = hedge.wake(now);
        tokio::select! {
            biased;
            (at, reply) = reply(&mut hedge.running) => {
                if let Some(won) = hedge.take(at, reply) {
                    return Ok(won);
                }
            }
            () = sleep_until(wake) => {}
        }
    }
}

/// Returns the index and result of the first attempt that finishes.
async fn reply<F: Future>(running: &mut [Attempt<F>]) -> (usize, F::Output) {
    poll_fn(|context| {
        for (at, one) in running.iter_mut().enumerate() {
            if let Poll::Ready(reply) = one.reply.as_mut().poll(context) {
                return Poll::Ready((at, reply));
            }
        }
        Poll::Pending
    })
    .await
}

impl<F> HedgedCall<'_, F> {
    /// Whether the node is usable and has no attempt in flight.
    fn is_idle(&self, node: usize) -> bool {
        !self.is_barred(node) && self.running.iter().all(|one| one.node != node)
    }

    fn is_barred(&self, node: usize) -> bool {
        self.barred.iter().chain(&self.uncertified).any(|(it, _)| *it == node)
    }

    /// Returns the certificate error once every node was tried and none can still accept the
    /// certificate. A node to which the request could not be sent within one hedging delay is
    /// treated as down.
    fn no_certificate(&self, now: Instant) -> Option<String> {
        let (node, reason) = self.uncertified.first()?;
        let may_accept = |one: &Attempt<F>| {
            one.send_state.was_sent() || now < one.began + self.hedge_config.hedge_delay
        };
        let is_open = self.is_accepted
            || self.nodes.most_preferred(|node| self.is_due(node)).is_some()
            || self.running.iter().any(may_accept);
        (!is_open).then(|| format!("{}: {reason}", self.nodes.address(*node)))
    }

    fn is_due(&self, node: usize) -> bool {
        self.is_idle(node) && !self.tried.contains(&node)
    }

    fn start(&mut self, now: Instant, attempt: &impl Fn(AttemptContext) -> F) {
        if self.hedge_config.is_too_late(self.attempt_log, now) {
            self.next = None;
            return;
        }
        let mut node = self.nodes.most_preferred(|node| self.is_due(node));
        if node.is_none() {
            // The next round.
            self.tried.clear();
            self.backoff.lengthen();
            node = self.nodes.most_preferred(|node| self.is_idle(node));
        }
        let Some(node) = node.or_else(|| self.nodes.most_preferred(|node| !self.is_barred(node)))
        else {
            self.next = None;
            return;
        };
        let attempts_in_flight = self.running.iter().filter(|one| one.node == node).count();
        if let [only] = self.running.as_slice()
            && attempts_in_flight == 1
            && only.send_state.has_new_connection()
        {
            let again_at = only.began + self.hedge_config.hedge_delay * AGAIN_AFTER;
            if now < again_at {
                self.next = Some(again_at);
                return;
            }
        }
        let is_hedged = self.running.iter().any(|one| !one.is_hedged);
        let send_state = Arc::new(SendState::default());
        let reply = Box::pin(attempt(AttemptContext {
            node,
            attempts_in_flight,
            is_hedged,
            send_state: Arc::clone(&send_state),
        }));
        self.running.push(Attempt { node, is_hedged, began: now, send_state, reply });
        self.tried.push(node);
        self.plan(now, self.hedge_config.hedge_delay);
    }

    /// Schedules the next attempt, no earlier than `wait` from now.
    fn plan(&mut self, now: Instant, wait: Duration) {
        let wait = if self.nodes.most_preferred(|node| self.is_due(node)).is_some() {
            Some(wait)
        } else if self.nodes.most_preferred(|node| self.is_idle(node)).is_some() {
            Some(wait.max(self.backoff.draw()))
        } else if self.running.len() == 1 {
            Some(self.hedge_config.hedge_delay)
        } else if self.running.len() < ATTEMPTS_MIN {
            let silent = u32::try_from(self.running.len()).unwrap_or(u32::MAX);
            Some(self.hedge_config.hedge_delay * AGAIN_AFTER * silent)
        } else {
            None
        };
        self.next = wait.map(|wait| now + wait);
    }

    fn take<T>(&mut self, at: usize, reply: Result<T, AttemptError>) -> Option<(usize, T)> {
        let Attempt { node, send_state, .. } = self.running.swap_remove(at);
        let lost = match reply {
            Ok(reply) => {
                let others = self.running.iter().any(|one| one.send_state.was_sent());
                self.attempt_log.is_ambiguous |=
                    self.hedge_config.is_write && (others || send_state.was_lost());
                self.winner = Some(node);
                self.nodes.promote(node);
                return Some((node, reply));
            }
            Err(lost) => lost,
        };
        let may_be_done = matches!(lost, AttemptError::Ambiguous(_)) || send_state.was_lost();
        self.attempt_log.is_ambiguous |= self.hedge_config.is_write && may_be_done;
        let reason = lost.to_string();
        match lost {
            // A 429 is final only if no other copy can take effect. Otherwise keep retrying: the
            // limit may clear.
            AttemptError::Busy(reply)
                if !self.attempt_log.is_ambiguous && self.running.is_empty() =>
            {
                self.nodes.promote(node);
                self.busy = Some(reply);
                return None;
            }
            AttemptError::Busy(_) => self.is_accepted = true,
            AttemptError::Insecure(reason) => self.barred.push((node, reason)),
            AttemptError::CertRejected(reason) => self.uncertified.push((node, reason)),
            AttemptError::NotApplied(_) | AttemptError::Ambiguous(_) => {
                self.is_accepted |= send_state.was_sent()
            }
        }
        self.fail(node, reason);
        None
    }

    fn fail(&mut self, node: usize, reason: String) {
        self.attempt_log.add(node, reason);
        self.nodes.demote(node);
        self.plan(Instant::now(), Duration::ZERO);
    }

    fn fail_timed_out(&mut self, now: Instant) {
        let idle_timeout = self.hedge_config.idle_timeout;
        while let Some(at) = self.running.iter().position(|one| one.began + idle_timeout <= now) {
            let Attempt { node, began, send_state, .. } = self.running.swap_remove(at);
            self.attempt_log.is_ambiguous |= self.hedge_config.is_write && send_state.was_sent();
            self.fail(node, no_response_message(began));
        }
    }

    fn give_up(&mut self) {
        for one in &self.running {
            self.attempt_log.is_ambiguous |=
                self.hedge_config.is_write && one.send_state.was_sent();
            let tries = self.running.iter().filter(|it| it.node == one.node);
            let began = tries.map(|it| it.began).min().unwrap_or(one.began);
            // Do not let an attempt that has only just started overwrite the node's earlier error.
            if self.had_time(began) || !self.attempt_log.names(one.node) {
                self.attempt_log.add(one.node, no_response_message(began));
            }
        }
    }

    /// Whether an attempt started at `began` has had a fair time to complete: 20 % of the hedging
    /// delay.
    fn had_time(&self, began: Instant) -> bool {
        began.elapsed() >= self.hedge_config.hedge_delay / 5
    }

    /// The next time at which a timer needs attention.
    fn wake(&self, now: Instant) -> Instant {
        let HedgeConfig { deadline, hedge_delay, idle_timeout, .. } = self.hedge_config;
        let ends = |one: &Attempt<F>| [one.began + hedge_delay, one.began + idle_timeout];
        let judged = self.running.iter().flat_map(ends).filter(|at| *at > now);
        judged.chain(self.next).fold(deadline, Instant::min)
    }
}

impl<F> Drop for HedgedCall<'_, F> {
    /// Demotes the nodes that did not respond, so that later requests start elsewhere. A node that
    /// had very little time keeps its rank, unless this happens repeatedly.
    fn drop(&mut self) {
        for one in self.running.iter().filter(|one| self.winner != Some(one.node)) {
            let began = match self.winner {
                Some(_) => one.began,
                None => self.nodes.record_no_response(one.node, one.began),
            };
            if self.had_time(began) {
                self.nodes.demote(one.node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::identity::Identity;

    fn nodes(count: usize) -> Nodes {
        let endpoints: Vec<_> = (0..count).map(|node| format!("node{node}:1")).collect();
        Nodes::new(&endpoints, Identity::default())
    }

    fn hedge_config() -> HedgeConfig {
        let (deadline, idle_timeout) =
            (deadline_after(Duration::from_secs(15)), Duration::from_secs(12));
        HedgeConfig { deadline, hedge_delay: HEDGE_DELAY, idle_timeout, is_write: true }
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
                        "its certificate has expired".to_owned(),
                    ));
                }
                std::future::pending().await
            }
        };
        // The second attempt starts within the first backoff.
        let deadline = deadline_after(BACKOFF_MIN + Duration::from_millis(5));
        let reading = HedgeConfig { deadline, is_write: false, ..hedge_config() };
        let failed = hedge(&nodes, reading, &mut AttemptLog::default(), attempt).await;
        let Err(ClientError::Unreachable(reason)) = failed else { panic!("no node answers") };
        assert!(tries.get() == 2 && reason.ends_with("its certificate has expired"), "{reason}");
    }

    #[tokio::test(start_paused = true)]
    async fn write_is_not_retried_just_before_deadline() {
        for deadline_ms in (300..3_000).step_by(10) {
            let attempt = async |context: AttemptContext| {
                context.send_state.record_sent();
                sleep(Duration::from_millis(100)).await;
                Err::<(), _>(AttemptError::NotApplied("at a limit".to_owned()))
            };
            let hedge_config = HedgeConfig {
                deadline: deadline_after(Duration::from_millis(deadline_ms)),
                ..hedge_config()
            };
            let failed = hedge(&nodes(1), hedge_config, &mut AttemptLog::default(), attempt).await;
            assert!(
                matches!(failed, Err(ClientError::Unreachable(_))),
                "{deadline_ms}: {failed:?}"
            );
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
            Some("down") => Err(AttemptError::NotApplied("refused".to_owned())),
            _ => std::future::pending().await,
        };
        let won = hedge(nodes, hedge_config(), &mut AttemptLog::default(), attempt).await;
        (won.map(|(node, ())| node), began.elapsed())
    }

    /// Returns the error and duration of a request to fake nodes. Kind `other` rejects the client
    /// certificate.
    async fn fail(kinds: &str) -> (ClientError, Duration) {
        let began = Instant::now();
        let attempt = async |context: AttemptContext| match kinds.split(',').nth(context.node) {
            Some("other") => Err::<(), _>(AttemptError::CertRejected("it was revoked".to_owned())),
            Some("down") => Err(AttemptError::NotApplied("refused".to_owned())),
            Some("leaderless") => {
                context.send_state.record_sent();
                Err(AttemptError::NotApplied("no leader".to_owned()))
            }
            _ => std::future::pending().await,
        };
        let nodes = nodes(kinds.split(',').count());
        let failed = hedge(&nodes, hedge_config(), &mut AttemptLog::default(), attempt).await;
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
        assert_eq!(won.expect("an answer"), 2);
        assert!((2 * HEDGE_DELAY..3 * HEDGE_DELAY).contains(&took), "{took:?}");
        let (won, took) = ask(&nodes, "silent,silent,good").await;
        assert_eq!((won.expect("an answer"), took), (2, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn down_node_adds_no_delay() {
        let (won, took) = ask(&nodes(3), "down,down,good").await;
        assert_eq!((won.expect("an answer"), took), (2, Duration::ZERO));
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
            Err::<(), _>(AttemptError::NotApplied("no leader".to_owned()))
        };
        let nodes = nodes(3);
        let began = Instant::now();
        let lost = hedge(&nodes, hedge_config(), &mut AttemptLog::default(), attempt).await;
        assert!(matches!(lost, Err(ClientError::Unreachable(_))), "{lost:?}");
        assert!((15..=16).contains(&began.elapsed().as_secs()));
        // The backoff grows from 50 ms to 1 s, with jitter.
        let tries = tries.into_inner();
        assert!((45..=120).contains(&tries), "{tries} tries");
    }
}
