//! Staggered tries: one request goes to one node after the other until a node gives a useful answer.
//!
//! ```text
//!  node A  |--- no answer ------------------------|  dropped
//!  node B      |--- refuses the connection
//!  node C         |--- answers: the result
//!          |---|  stagger
//! ```
//!
//! A silent node costs one stagger and not the deadline of the call. A node that fails makes room for the
//! next at once. After each round the tries pause, so that a cluster without a leader is not flooded. A node
//! that refuses the certificate of the client is asked once, and if no other node accepts it the call ends.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use crate::connection::{Answer, Lost, Sent};
use crate::error::{ClientError, refusal};
use crate::nodes::Nodes;

/// First pause between two rounds; doubles up to [`PAUSE_MAX`], with a random part.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// Longest pause between two rounds.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// Tries at one time if there are fewer endpoints: one endpoint may stand for several nodes, as a
/// balancer or a name with several addresses does.
const TRIES_MIN: usize = 3;
/// Staggers before a node that is silent gets the request over a second connection.
const AGAIN_AFTER: u32 = 4;
/// Least time for a further try of a change, unless the stagger is shorter.
const LAST_TRY: Duration = Duration::from_millis(200);

/// How long the tries of one call may take.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pace {
    /// End of all tries.
    pub(crate) until: Instant,
    /// How long one node may be silent before the next is asked as well.
    pub(crate) stagger: Duration,
    /// How long one node may be silent before its try counts as failed.
    pub(crate) silence_max: Duration,
    /// Whether the request may have an effect.
    pub(crate) changes: bool,
}

impl Pace {
    /// Whether a further try would only be cut off by the deadline. That would turn a certain refusal into an unknown outcome.
    pub(crate) fn is_too_late(&self, report: &TryReport, now: Instant) -> bool {
        self.changes && !report.reasons.is_empty() && now + self.stagger.min(LAST_TRY) > self.until
    }
}

/// One try, as the function that makes it sees it.
pub(crate) struct Turn {
    pub(crate) node: usize,
    /// Tries at this node that are under way.
    pub(crate) nth: usize,
    pub(crate) sent: Arc<Sent>,
}

/// What became of the tries of one call.
#[derive(Debug, Default)]
pub(crate) struct TryReport {
    /// The last reason of each node, in the order in which they were tried.
    reasons: Vec<(usize, String)>,
    /// A copy of the request without an answer may have an effect.
    pub(crate) in_doubt: bool,
}

impl TryReport {
    pub(crate) fn add(&mut self, node: usize, why: String) {
        match self.reasons.iter_mut().find(|(it, _)| *it == node) {
            Some((_, last)) => *last = why,
            None => self.reasons.push((node, why)),
        }
    }

    fn names(&self, node: usize) -> bool {
        self.reasons.iter().any(|(it, _)| *it == node)
    }

    /// The error of a call that no node answered.
    pub(crate) fn error(&self, nodes: &Nodes) -> ClientError {
        let each = |alike: &[(usize, String)]| {
            let addresses: Vec<&str> = alike.iter().map(|(node, _)| nodes.address(*node)).collect();
            format!("{}: {}", addresses.join(", "), alike[0].1)
        };
        let why = match self.reasons.as_slice() {
            [] if nodes.count() == 0 => "no endpoint is given".to_owned(),
            [] => "the deadline ended before the first try".to_owned(),
            reasons => reasons.chunk_by(|a, b| a.1 == b.1).map(each).collect::<Vec<_>>().join("; "),
        };
        if self.in_doubt { ClientError::Unknown(why) } else { ClientError::Unreachable(why) }
    }
}

/// A moment that far from now; a span that no clock can hold is as good as none.
pub(crate) fn after(span: Duration) -> Instant {
    // Longer than the longest wait in a queue, and short enough not to overflow.
    const TWENTY_YEARS: Duration = Duration::from_hours(20 * 365 * 24);
    Instant::now() + span.min(TWENTY_YEARS)
}

/// The reason of a node that is silent since then.
pub(crate) fn silent_since(began: Instant) -> String {
    let silence = began.elapsed();
    match silence.as_secs_f64().round() {
        seconds if seconds >= 1.0 => format!("no answer within {seconds} s"),
        _ => format!("no answer within {} ms", silence.as_millis()),
    }
}

/// Between half of the pause and all of it, so that clients do not come back in step.
pub(crate) fn jitter(pause: Duration) -> Duration {
    let mut byte = [255; 1];
    // Without random numbers, the pause has its full length.
    let _ = getrandom::fill(&mut byte);
    pause / 2 + pause * u32::from(byte[0]) / 510
}

/// The pauses of a call that tries one node after the other.
pub(crate) struct Pauses {
    next: Duration,
    tries: usize,
}

impl Pauses {
    pub(crate) fn new() -> Self {
        Self { next: PAUSE_MIN, tries: 0 }
    }

    fn draw(&self) -> Duration {
        jitter(self.next)
    }

    fn lengthen(&mut self) {
        self.next = PAUSE_MAX.min(self.next * 2);
    }

    /// Pauses once every node has failed.
    pub(crate) async fn after_failure(&mut self, nodes: &Nodes) {
        self.tries += 1;
        if self.tries.is_multiple_of(nodes.count().max(1)) {
            sleep(self.draw()).await;
            self.lengthen();
        }
    }
}

struct Try<F> {
    node: usize,
    began: Instant,
    sent: Arc<Sent>,
    answer: Pin<Box<F>>,
}

struct Race<'a, F> {
    nodes: &'a Nodes,
    pace: Pace,
    report: &'a mut TryReport,
    running: Vec<Try<F>>,
    /// Nodes that had their try in this round.
    tried: Vec<usize>,
    /// Nodes to which the request must not be sent, and why.
    barred: Vec<(usize, String)>,
    /// Nodes that refuse the certificate of this client, and why.
    uncertified: Vec<(usize, String)>,
    /// Whether a node read the request, so that it accepts the certificate.
    is_accepted: bool,
    /// The answer of a node that cannot do it now.
    busy: Option<Answer>,
    next: Option<Instant>,
    pauses: Pauses,
    winner: Option<usize>,
}

/// Tries nodes until one gives a useful answer, which is the result with the node that gave it. A program
/// may drop the future: what it learnt about silent nodes stays.
pub(crate) async fn race<T, F>(
    nodes: &Nodes,
    pace: Pace,
    report: &mut TryReport,
    attempt: impl Fn(Turn) -> F,
) -> Result<(usize, T), ClientError>
where
    F: Future<Output = Result<T, Lost>>,
{
    let mut race = Race {
        nodes,
        pace,
        report,
        running: Vec::new(),
        tried: Vec::new(),
        barred: Vec::new(),
        uncertified: Vec::new(),
        is_accepted: false,
        busy: None,
        next: Some(Instant::now()),
        pauses: Pauses::new(),
        winner: None,
    };
    loop {
        let now = Instant::now();
        if let Some((status, body)) = race.busy.take() {
            return Err(refusal(status, &body));
        }
        race.fail_the_silent(now);
        if race.running.is_empty()
            && let Some((_, why)) = race.barred.pop()
        {
            let error =
                if race.report.in_doubt { ClientError::Unknown } else { ClientError::Insecure };
            return Err(error(why));
        }
        if let Some(why) = race.no_certificate(now) {
            let error =
                if race.report.in_doubt { ClientError::Unknown } else { ClientError::uncertified };
            return Err(error(why));
        }
        if now >= pace.until || nodes.count() == 0 {
            race.give_up();
            return Err(race.report.error(nodes));
        }
        if race.next.is_some_and(|next| next <= now) {
            race.start(now, &attempt);
        }
        let wake = race.wake(now);
        tokio::select! {
            biased;
            (at, answer) = answer(&mut race.running) => {
                if let Some(won) = race.take(at, answer) {
                    return Ok(won);
                }
            }
            () = sleep_until(wake) => {}
        }
    }
}

/// The answer of the first try that ends.
async fn answer<F: Future>(running: &mut [Try<F>]) -> (usize, F::Output) {
    poll_fn(|context| {
        for (at, one) in running.iter_mut().enumerate() {
            if let Poll::Ready(answer) = one.answer.as_mut().poll(context) {
                return Poll::Ready((at, answer));
            }
        }
        Poll::Pending
    })
    .await
}

impl<F> Race<'_, F> {
    /// A node without a try under way, that may have the request.
    fn is_idle(&self, node: usize) -> bool {
        !self.is_barred(node) && self.running.iter().all(|one| one.node != node)
    }

    fn is_barred(&self, node: usize) -> bool {
        self.barred.iter().chain(&self.uncertified).any(|(it, _)| *it == node)
    }

    /// Why the certificate of this client is of no use, once each node had its try. A node that has not even
    /// taken the request after a stagger is down, and the answer of the others counts.
    fn no_certificate(&self, now: Instant) -> Option<String> {
        let (node, why) = self.uncertified.first()?;
        let may_accept = |one: &Try<F>| one.sent.any() || now < one.began + self.pace.stagger;
        let is_open = self.is_accepted
            || self.nodes.first(|node| self.is_due(node)).is_some()
            || self.running.iter().any(may_accept);
        (!is_open).then(|| format!("{}: {why}", self.nodes.address(*node)))
    }

    fn is_due(&self, node: usize) -> bool {
        self.is_idle(node) && !self.tried.contains(&node)
    }

    fn start(&mut self, now: Instant, attempt: &impl Fn(Turn) -> F) {
        if self.pace.is_too_late(self.report, now) {
            self.next = None;
            return;
        }
        let mut node = self.nodes.first(|node| self.is_due(node));
        if node.is_none() {
            // The next round.
            self.tried.clear();
            self.pauses.lengthen();
            node = self.nodes.first(|node| self.is_idle(node));
        }
        let Some(node) = node.or_else(|| self.nodes.first(|node| !self.is_barred(node))) else {
            self.next = None;
            return;
        };
        let nth = self.running.iter().filter(|one| one.node == node).count();
        let sent = Arc::new(Sent::default());
        let answer = Box::pin(attempt(Turn { node, nth, sent: Arc::clone(&sent) }));
        self.running.push(Try { node, began: now, sent, answer });
        self.tried.push(node);
        self.plan(now, self.pace.stagger);
    }

    /// Sets the time of the next try, at the earliest after `wait`.
    fn plan(&mut self, now: Instant, wait: Duration) {
        let wait = if self.nodes.first(|node| self.is_due(node)).is_some() {
            Some(wait)
        } else if self.nodes.first(|node| self.is_idle(node)).is_some() {
            Some(wait.max(self.pauses.draw()))
        } else if self.running.len() < TRIES_MIN {
            let silent = u32::try_from(self.running.len()).unwrap_or(u32::MAX);
            Some(self.pace.stagger * AGAIN_AFTER * silent)
        } else {
            None
        };
        self.next = wait.map(|wait| now + wait);
    }

    fn take<T>(&mut self, at: usize, answer: Result<T, Lost>) -> Option<(usize, T)> {
        let Try { node, sent, .. } = self.running.swap_remove(at);
        let lost = match answer {
            Ok(answer) => {
                let others = self.running.iter().any(|one| one.sent.any());
                self.report.in_doubt |= self.pace.changes && (others || sent.was_lost());
                self.winner = Some(node);
                self.nodes.put_first(node);
                return Some((node, answer));
            }
            Err(lost) => lost,
        };
        let may_be_done = matches!(lost, Lost::InDoubt(_)) || sent.was_lost();
        self.report.in_doubt |= self.pace.changes && may_be_done;
        let why = lost.to_string();
        match lost {
            // It may pass while another copy is under way.
            Lost::Busy(answer) if !self.report.in_doubt && self.running.is_empty() => {
                self.nodes.put_first(node);
                self.busy = Some(answer);
                return None;
            }
            Lost::Busy(_) => self.is_accepted = true,
            Lost::Leaks(why) => self.barred.push((node, why)),
            Lost::Uncertified(why) => self.uncertified.push((node, why)),
            Lost::NotDone(_) | Lost::InDoubt(_) => self.is_accepted |= sent.any(),
        }
        self.fail(node, why);
        None
    }

    fn fail(&mut self, node: usize, why: String) {
        self.report.add(node, why);
        self.nodes.put_last(node);
        self.plan(Instant::now(), Duration::ZERO);
    }

    fn fail_the_silent(&mut self, now: Instant) {
        let silence_max = self.pace.silence_max;
        while let Some(at) = self.running.iter().position(|one| one.began + silence_max <= now) {
            let Try { node, began, sent, .. } = self.running.swap_remove(at);
            self.report.in_doubt |= self.pace.changes && sent.any();
            self.fail(node, silent_since(began));
        }
    }

    fn give_up(&mut self) {
        for one in &self.running {
            self.report.in_doubt |= self.pace.changes && one.sent.any();
            let tries = self.running.iter().filter(|it| it.node == one.node);
            let began = tries.map(|it| it.began).min().unwrap_or(one.began);
            // Such a node gave its reason in the try before.
            if self.had_time(began) || !self.report.names(one.node) {
                self.report.add(one.node, silent_since(began));
            }
        }
    }

    /// Whether a node that was asked then had more than a moment to answer.
    fn had_time(&self, began: Instant) -> bool {
        began.elapsed() >= self.pace.stagger / 5
    }

    /// When something may have to be done although no try ended.
    fn wake(&self, now: Instant) -> Instant {
        let Pace { until, stagger, silence_max, .. } = self.pace;
        let ends = |one: &Try<F>| [one.began + stagger, one.began + silence_max];
        let judged = self.running.iter().flat_map(ends).filter(|at| *at > now);
        judged.chain(self.next).fold(until, Instant::min)
    }
}

impl<F> Drop for Race<'_, F> {
    /// Later calls begin with other nodes than those that were silent here. A node that had only a moment to
    /// answer keeps its place, unless that happens again and again.
    fn drop(&mut self) {
        for one in self.running.iter().filter(|one| self.winner != Some(one.node)) {
            let began = match self.winner {
                Some(_) => one.began,
                None => self.nodes.silent_since(one.node, one.began),
            };
            if self.had_time(began) {
                self.nodes.put_last(one.node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Identity;

    const STAGGER: Duration = Duration::from_millis(250);

    fn nodes(count: usize) -> Nodes {
        let endpoints: Vec<_> = (0..count).map(|node| format!("node{node}:1")).collect();
        Nodes::new(&endpoints, Identity::default())
    }

    fn pace() -> Pace {
        let (until, silence_max) = (after(Duration::from_secs(15)), Duration::from_secs(12));
        Pace { until, stagger: STAGGER, silence_max, changes: true }
    }

    #[tokio::test(start_paused = true)]
    async fn a_try_that_the_deadline_cuts_short_hides_no_reason() {
        let nodes = nodes(1);
        let tries = std::cell::Cell::new(0);
        let attempt = |_turn: Turn| {
            let is_first = tries.replace(tries.get() + 1) == 0;
            async move {
                if is_first {
                    return Err::<(), _>(Lost::NotDone("its certificate has expired".to_owned()));
                }
                std::future::pending().await
            }
        };
        // The second try begins within the first pause.
        let until = after(PAUSE_MIN + Duration::from_millis(5));
        let reading = Pace { until, changes: false, ..pace() };
        let failed = race(&nodes, reading, &mut TryReport::default(), attempt).await;
        let Err(ClientError::Unreachable(why)) = failed else { panic!("no node answers") };
        assert!(tries.get() == 2 && why.ends_with("its certificate has expired"), "{why}");
    }

    #[tokio::test(start_paused = true)]
    async fn no_change_is_sent_so_late_that_a_refusal_becomes_an_unknown_outcome() {
        for deadline_ms in (300..3_000).step_by(10) {
            let attempt = async |turn: Turn| {
                turn.sent.note();
                sleep(Duration::from_millis(100)).await;
                Err::<(), _>(Lost::NotDone("at a limit".to_owned()))
            };
            let pace = Pace { until: after(Duration::from_millis(deadline_ms)), ..pace() };
            let failed = race(&nodes(1), pace, &mut TryReport::default(), attempt).await;
            assert!(
                matches!(failed, Err(ClientError::Unreachable(_))),
                "{deadline_ms}: {failed:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_reason_that_nodes_share_stands_once() {
        let (error, _) = fail("down,down").await;
        assert_eq!(error.to_string().matches("refused").count(), 1, "{error}");
        assert!(error.to_string().contains("node0:1") && error.to_string().contains("node1:1"));
    }

    /// Silent nodes and nodes that answer at once, from a text such as `silent,good`.
    async fn ask(nodes: &Nodes, kinds: &str) -> (Result<usize, ClientError>, Duration) {
        let began = Instant::now();
        let attempt = async |turn: Turn| match kinds.split(',').nth(turn.node) {
            Some("good") => Ok(()),
            Some("down") => Err(Lost::NotDone("refused".to_owned())),
            _ => std::future::pending().await,
        };
        let won = race(nodes, pace(), &mut TryReport::default(), attempt).await;
        (won.map(|(node, ())| node), began.elapsed())
    }

    /// The error of a call to such nodes, and how long it took. `other` refuses the certificate of the client.
    async fn fail(kinds: &str) -> (ClientError, Duration) {
        let began = Instant::now();
        let attempt = async |turn: Turn| match kinds.split(',').nth(turn.node) {
            Some("other") => Err::<(), _>(Lost::Uncertified("it was revoked".to_owned())),
            Some("down") => Err(Lost::NotDone("refused".to_owned())),
            Some("leaderless") => {
                turn.sent.note();
                Err(Lost::NotDone("no leader".to_owned()))
            }
            _ => std::future::pending().await,
        };
        let nodes = nodes(kinds.split(',').count());
        let failed = race(&nodes, pace(), &mut TryReport::default(), attempt).await;
        (failed.map(drop).expect_err("no node answers"), began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn a_certificate_that_no_node_accepts_ends_the_call_at_once_with_the_reason() {
        for (kinds, within) in [
            ("other", Duration::ZERO),
            ("other,other,other", Duration::ZERO),
            ("down,other,down", Duration::ZERO),
            ("silent,other,silent", 3 * STAGGER),
        ] {
            let (error, took) = fail(kinds).await;
            assert!(error.is_uncertified() && error.to_string().contains("revoked"), "{error:?}");
            assert!(took <= within, "{kinds}: {took:?}");
        }
        // A node that accepts it may have a leader soon.
        let (error, took) = fail("other,leaderless").await;
        assert!(matches!(error, ClientError::Unreachable(_)), "{error:?}");
        assert!(took >= Duration::from_secs(15), "{took:?}");
    }

    #[test]
    fn pauses_between_two_tries_are_spread() {
        let drawn: Vec<Duration> = (0..200).map(|_| jitter(PAUSE_MAX)).collect();
        assert!(drawn.iter().all(|pause| (PAUSE_MAX / 2..=PAUSE_MAX).contains(pause)));
        let (least, most) = (drawn.iter().min(), drawn.iter().max());
        let spread = most.zip(least).map(|(most, least)| most.saturating_sub(*least));
        assert!(spread.is_some_and(|spread| spread > PAUSE_MAX / 4));
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_costs_one_stagger_once() {
        let nodes = nodes(3);
        let (won, took) = ask(&nodes, "silent,silent,good").await;
        assert_eq!(won.expect("an answer"), 2);
        assert!((2 * STAGGER..3 * STAGGER).contains(&took), "{took:?}");
        let (won, took) = ask(&nodes, "silent,silent,good").await;
        assert_eq!((won.expect("an answer"), took), (2, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_is_down_costs_nothing() {
        let (won, took) = ask(&nodes(3), "down,down,good").await;
        assert_eq!((won.expect("an answer"), took), (2, Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_that_its_program_gives_up_leaves_the_silent_node_last() {
        let nodes = nodes(2);
        let given_up = tokio::time::timeout(STAGGER / 2, ask(&nodes, "silent,good")).await;
        assert!(given_up.is_err());
        assert_eq!(ask(&nodes, "silent,good").await.1, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn tries_pause_after_each_round_and_end_with_the_deadline() {
        let tries = std::sync::atomic::AtomicUsize::new(0);
        let attempt = async |_: Turn| {
            tries.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            Err::<(), _>(Lost::NotDone("no leader".to_owned()))
        };
        let nodes = nodes(3);
        let began = Instant::now();
        let lost = race(&nodes, pace(), &mut TryReport::default(), attempt).await;
        assert!(matches!(lost, Err(ClientError::Unreachable(_))), "{lost:?}");
        assert!((15..=16).contains(&began.elapsed().as_secs()));
        // Pauses of 50 ms that grow to 1 s, with a random part.
        let tries = tries.into_inner();
        assert!((45..=120).contains(&tries), "{tries} tries");
    }
}
