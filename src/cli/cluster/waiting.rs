//! What `oarlock acquire` and `oarlock run` do until they have their locks: they show the place in the queue, on a
//! terminal all the time and in a log now and then, and leave the queue when a signal ends the command.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::Future;
use std::io::{IsTerminal, Write};
use std::time::Duration;

use oarlock_client::stream::{Cause, Place};
use oarlock_client::wire::{AcquireManyRequest, Freeze, Lease, Leases, WithTerms};
use oarlock_client::{AcquireError, Client, ClientError, HolderClient, Queued, Trust};
use rustix::process::Signal;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::cli::flags::time::ms;
use crate::cli::output::escape::visible;
use crate::cli::output::rejection::{frozen, held_by};
use crate::cli::output::time_format::{Clock, span};
use crate::cli::{Failure, note};

/// How long a command may go on after a signal to take its request back.
const LEAVE_DEADLINE: Duration = Duration::from_secs(2);
/// A client asks a second node after this time without an answer.
const SLOW_ANSWER: Duration = Duration::from_millis(250);
/// How often the line of a waiting command counts on.
const TICK: Duration = Duration::from_secs(1);
/// When a wait is long enough for a line in a log.
const LONG: Duration = Duration::from_secs(5);
/// Shortest time between two lines in a log, if the holders change quickly.
const LOG_EVERY_MIN: Duration = Duration::from_secs(10);
/// Time between two lines in a log while nothing changes.
const LOG_EVERY: Duration = Duration::from_mins(5);
/// Returns to the start of the line of a terminal and clears it.
const CLEAR: &str = "\r\x1b[2K";

/// A request for locks.
#[derive(Clone)]
pub(crate) struct LockRequest {
    pub(crate) with: WithTerms<AcquireManyRequest>,
}

/// How a request for locks ended.
pub(crate) enum WaitEnd {
    Granted(Vec<Lease>, Trust),
    Failed(AcquireError),
    /// A signal ended the wait. The failure says whether the request was taken back.
    Interrupted(Failure),
}

/// A request for some of several locks.
#[derive(Clone, Copy)]
struct Choice {
    needed: u64,
    offered: usize,
}

/// One place in one queue.
struct QueuePlace {
    queued: Queued,
    at: Instant,
}

impl QueuePlace {
    fn line(&self, wanted: &LockRequest) -> String {
        line(&self.queued.place, self.queued.freezes.as_deref(), self.at.elapsed(), wanted.choice())
    }
}

/// The newest place in each queue, by the name of the lock.
type Places = watch::Sender<BTreeMap<String, QueuePlace>>;

impl LockRequest {
    fn names(&self) -> String {
        let names = self.with.request.locks.iter().map(|claim| claim.name.as_str());
        names.collect::<Vec<_>>().join(", ")
    }

    /// What the request chooses from, if it is for a part of its locks.
    fn choice(&self) -> Option<Choice> {
        let offered = self.with.request.locks.len();
        let needed = self.with.terms.count.unwrap_or(1);
        (self.with.terms.any == Some(true) && offered > 1).then_some(Choice { needed, offered })
    }

    /// Explains why the locks were not granted. The refusal of a request for one of several names only one.
    pub(crate) fn failure(&self, failed: AcquireError) -> Failure {
        let failure = Failure::from(failed);
        match self.choice() {
            Some(Choice { needed, offered })
                if matches!(failure.kind(), Some("lock-held" | "frozen" | "wait-timeout")) =>
            {
                let text = match needed {
                    1 => format!("none of the {offered} locks is free; {}", failure.text),
                    _ => format!(
                        "fewer than {needed} of the {offered} locks are free; {}",
                        failure.text
                    ),
                };
                failure.saying(text)
            }
            _ => failure,
        }
    }

    /// The place to show: the one that is furthest from its lock, or of one of several locks the nearest one.
    fn place<'a>(&self, places: &'a BTreeMap<String, QueuePlace>) -> Option<&'a QueuePlace> {
        let distance = |place: &&QueuePlace| distance(&place.queued.place);
        match self.choice() {
            Some(_) => places.values().min_by_key(distance),
            None => places.values().max_by_key(distance),
        }
    }

    /// Whether freezes leave the request fewer locks than it needs.
    fn is_frozen(&self, places: &BTreeMap<String, QueuePlace>) -> bool {
        let terms = &self.with.terms;
        // `--under` bypasses one freeze. Events do not contain the lease ids that would say which.
        let bypassed = usize::from(terms.under.is_some());
        let is_blocked = |place: &&QueuePlace| {
            place.queued.freezes.as_ref().is_some_and(|freezes| freezes.len() > bypassed)
        };
        let blocked = places.values().filter(is_blocked).count() as u64;
        let spare = self.choice().map_or(0, |it| (it.offered as u64).saturating_sub(it.needed));
        terms.overrides.is_none() && blocked > spare
    }

    /// A copy of this request with a wait, however short. The cluster remembers its id, so that no copy of it that is still
    /// on the way takes a lock later.
    fn remembered(&self) -> Self {
        let mut wanted = self.clone();
        let wait_ms = &mut wanted.with.request.wait_ms;
        *wait_ms = Some(wait_ms.unwrap_or_default().max(1));
        wanted
    }

    async fn ask(
        &self,
        client: &Client,
        places: &Places,
    ) -> Result<(Vec<Lease>, Trust), AcquireError> {
        let on_queued = |queued| add_place(places, queued);
        let (granted, trust) = client.acquire_locks(self.with.clone(), on_queued).await?;
        Ok((granted.leases, trust))
    }
}

fn add_place(places: &Places, queued: Queued) {
    let name = queued.place.lock.clone();
    let at = Instant::now();
    places.send_modify(|places| drop(places.insert(name, QueuePlace { queued, at })));
}

/// Asks for locks that a holder with a name keeps, and waits for the answer.
pub(crate) async fn acquire_kept(
    holder: &HolderClient,
    wanted: &LockRequest,
) -> Result<Leases, AcquireError> {
    let places = Places::default();
    let asking = holder.acquire_locks(wanted.with.clone(), |queued| add_place(&places, queued));
    let answer = tokio::select! {
        answer = asking => answer,
        never = report(&places, wanted) => match never {},
    };
    clear(&places);
    answer.map(|(granted, _)| granted)
}

/// Shows the place in the queue for as long as the request waits.
async fn report(places: &Places, wanted: &LockRequest) -> Infallible {
    if is_terminal() {
        show(places.subscribe(), wanted).await
    } else if wanted.with.request.wait_ms > Some(0) {
        log(places.subscribe(), wanted).await
    } else {
        std::future::pending().await
    }
}

/// Asks for locks and waits for the answer. A signal that interrupts it takes the request back, so that the next in line
/// need not wait for its grace. The request has a request id; with `is_new`, no other command uses it.
/// `on_queued` is called whenever the queue position changes, with whether a freeze blocks the request.
pub(crate) async fn acquire(
    client: &Client,
    wanted: &LockRequest,
    is_new: bool,
    on_queued: impl Fn(bool),
    interrupted: impl Future<Output = Signal>,
) -> WaitEnd {
    let places = Places::default();
    let began = Instant::now();
    let remembered = is_new.then(|| wanted.remembered());
    let last = remembered.as_ref().unwrap_or(wanted);
    let reporting_places = async {
        let mut changes = places.subscribe();
        while changes.changed().await.is_ok() {
            on_queued(wanted.is_frozen(&changes.borrow_and_update()));
        }
        std::future::pending::<Infallible>().await
    };
    let signal = tokio::select! {
        biased;
        signal = interrupted => signal,
        never = reporting_places => match never {},
        answer = wanted.ask(client, &places) => {
            clear(&places);
            return match answer {
                Ok((leases, trust)) => WaitEnd::Granted(leases, trust),
                Err(failed) if is_held(&failed) && began.elapsed() > SLOW_ANSWER => {
                    settle(client, last, &places, failed).await
                }
                Err(failed) => WaitEnd::Failed(failed),
            };
        }
        never = report(&places, wanted) => match never {},
    };
    clear(&places);
    let left = timeout(LEAVE_DEADLINE, leave(client, last, &places)).await;
    let text = match left {
        Ok(true) => "interrupted; the request was taken back".to_owned(),
        Ok(false) | Err(_) => format!(
            "interrupted, and no node confirmed that the request was taken back; see `oarlock inspect` \
             for {}",
            wanted.names()
        ),
    };
    WaitEnd::Interrupted(Failure::exit(0, text).by_signal(signal))
}

fn is_held(failed: &AcquireError) -> bool {
    matches!(&failed.error, ClientError::Refused(it) if ["lock-held", "frozen"].contains(&it.kind.as_str()))
}

/// Makes a slow refusal final by asking once more. Several nodes were asked: one may refuse, and another one grant the
/// same request a moment later, when the lock is free again.
async fn settle(
    client: &Client,
    wanted: &LockRequest,
    places: &Places,
    refused: AcquireError,
) -> WaitEnd {
    match timeout(LEAVE_DEADLINE, wanted.ask(client, places)).await {
        Ok(Ok((leases, trust))) => WaitEnd::Granted(leases, trust),
        Ok(Err(AcquireError { error: ClientError::Refused(it), .. })) if it.status != 429 => {
            WaitEnd::Failed(refused)
        }
        Ok(Err(_)) | Err(_) => {
            let why = "the lock was held, and a node that is silent may still take it";
            WaitEnd::Failed(ClientError::Unknown(why.to_owned()).into())
        }
    }
}

/// Leaves the queues, and releases locks that were granted in the meantime. Returns whether nodes confirmed all of it.
async fn leave(client: &Client, wanted: &LockRequest, places: &Places) -> bool {
    let mut known = places.subscribe();
    let count = wanted.with.request.locks.len();
    if known.borrow().len() < count {
        // A repeat under the same request id finds the leases of the first request.
        tokio::select! {
            answer = wanted.ask(client, places) => return match answer {
                Ok((leases, _)) => {
                    release(client, leases.into_iter().map(|lease| lease.lease_id)).await
                }
                Err(failed) => matches!(failed.error, ClientError::Refused(_)),
            },
            _ = known.wait_for(|places| places.len() >= count) => {}
        }
    }
    let lease_ids: Option<Vec<String>> =
        known.borrow().values().map(|place| place.queued.lease_id.clone()).collect();
    match lease_ids {
        Some(lease_ids) => release(client, lease_ids).await,
        // Nodes of the first release do not send lease ids.
        None => false,
    }
}

async fn release(client: &Client, lease_ids: impl IntoIterator<Item = String>) -> bool {
    let mut all = true;
    for lease_id in lease_ids {
        let released = client.release(&lease_id).await;
        // A refusal means that the lease is over.
        all &= matches!(released, Ok(_) | Err(ClientError::Refused(_)));
    }
    all
}

fn is_terminal() -> bool {
    std::io::stderr().is_terminal() && std::env::var_os("TERM").is_none_or(|term| term != "dumb")
}

fn write(text: &str) {
    let _ = std::io::stderr().write_all(text.as_bytes());
}

fn clear(places: &Places) {
    if !places.borrow().is_empty() {
        clear_line();
    }
}

/// Removes the line of a wait from the terminal.
pub(crate) fn clear_line() {
    if is_terminal() {
        write(CLEAR);
    }
}

/// Keeps one line of the terminal up to date.
async fn show(
    mut places: watch::Receiver<BTreeMap<String, QueuePlace>>,
    wanted: &LockRequest,
) -> Infallible {
    let mut shown = String::new();
    loop {
        let place = wanted.place(&places.borrow_and_update()).map(|place| place.line(wanted));
        if let Some(line) = place.filter(|line| *line != shown) {
            // Without wrapping, so that a long line is cut and can be cleared.
            write(&format!("{CLEAR}\x1b[?7l{line}\x1b[?7h"));
            shown = line;
        }
        tokio::select! {
            changed = places.changed() => if changed.is_err() { return std::future::pending().await },
            () = sleep(TICK) => {}
        }
    }
}

/// How far a request is from a lock. One for several locks is nearer to those that are free.
fn distance(place: &Place) -> (bool, u64) {
    (matches!(place.why.cause, Cause::Held | Cause::LockDelay), place.position)
}

/// Says in a log what a long wait waits for: when it begins to be long, when other clients hold the lock, and now and
/// then.
async fn log(
    mut places: watch::Receiver<BTreeMap<String, QueuePlace>>,
    wanted: &LockRequest,
) -> Infallible {
    sleep(LONG).await;
    loop {
        let holders = |places: &BTreeMap<String, QueuePlace>| {
            wanted.place(places).map(|it| tokens_in_the_way(&it.queued))
        };
        let (text, logged) = {
            let places = places.borrow_and_update();
            let line = wanted.place(&places).map(|it| it.line(wanted));
            let unanswered = || format!("waiting for {}: no node has answered yet", wanted.names());
            (line.unwrap_or_else(unanswered), holders(&places))
        };
        let next = Instant::now() + LOG_EVERY;
        note(&format!("oarlock: {text}"));
        sleep(LOG_EVERY_MIN).await;
        tokio::select! {
            _ = places.wait_for(|places| holders(places) != logged) => {}
            () = sleep_until(next) => {}
        }
    }
}

/// The tokens of the holders and the freezes of a lock.
fn tokens_in_the_way(queued: &Queued) -> Vec<u64> {
    let holders = queued.place.why.holders.iter().map(|holder| holder.token);
    holders.chain(queued.freezes.iter().flatten().map(|freeze| freeze.token)).collect()
}

/// The place in the queue, the estimated wait, and the holder of the lock.
fn line(
    place: &Place,
    freezes: Option<&[Freeze]>,
    since: Duration,
    choice: Option<Choice>,
) -> String {
    let estimate = place.estimate_ms.map(|ms| Duration::from_millis(ms).saturating_sub(since));
    let held = held_by(&place.why.holders);
    let left = match estimate {
        Some(Duration::ZERO) if held.is_some() => ", longer than usual".to_owned(),
        None | Some(Duration::ZERO) => String::new(),
        Some(left) => format!(", about {} left", span(Duration::from_secs(left.as_secs().max(1)))),
    };
    let frozen = |freezes: &[Freeze]| {
        let mut freezes = freezes.to_vec();
        for left_ms in freezes.iter_mut().filter_map(|freeze| freeze.ends_in_ms.as_mut()) {
            *left_ms = left_ms.saturating_sub(ms(since));
        }
        format!("frozen: {}", frozen(&freezes, &Clock::local()))
    };
    let why = match (freezes, held) {
        // Only the sentence of an earlier release names its freezes.
        (None, _) | (Some([]), None) => place.why.text.clone(),
        (Some([]), Some(held)) => held,
        (Some(freezes), None) => frozen(freezes),
        (Some(freezes), Some(held)) => format!("{}; {held}", frozen(freezes)),
    };
    let lock = &place.lock;
    let position = place.position;
    let text = match choice {
        Some(Choice { needed, offered }) => {
            let needed = if needed == 1 { "one".to_owned() } else { needed.to_string() };
            format!(
                "waiting for {needed} of {offered} locks: place {position} at {lock}{left}; {why}"
            )
        }
        None => format!("waiting for {lock}: place {position}{left}; {why}"),
    };
    visible(&text)
}

#[cfg(test)]
mod tests {
    use oarlock_client::wire::{ClaimRequest, Terms};

    use super::*;

    fn place(estimate_ms: Option<u64>, owners: &[&str]) -> Place {
        let holder = |owner: &&str| {
            serde_json::json!({ "owner": owner, "mode": "shared", "token": 1, "since": "", "held_ms": 1,
                "remaining_ms": null, "in_session": false })
        };
        let holders: Vec<_> = owners.iter().map(holder).collect();
        let place = serde_json::json!({ "lock": "a", "position": 2, "estimate_ms": estimate_ms,
            "why": { "cause": "held", "text": "it is closed", "holders": holders, "ahead": 1,
                "reopens_in_ms": null, "estimate_ms": null } });
        serde_json::from_value(place).expect("a place")
    }

    #[test]
    fn the_line_of_a_wait_names_place_estimate_and_holders() {
        let since = Duration::from_secs(5);
        let line = |place: &Place, since, choice| line(place, Some(&[]), since, choice);
        let expected = "waiting for a: place 2, about 1 min left; held by ann";
        assert_eq!(line(&place(Some(65_400), &["ann"]), since, None), expected);
        let expected = "waiting for a: place 2, longer than usual; held by ann and 2 more";
        assert_eq!(line(&place(Some(4_000), &["ann", "bob", "eve"]), since, None), expected);
        assert_eq!(line(&place(None, &[]), since, None), "waiting for a: place 2; it is closed");
        let expected = "waiting for one of 4 locks: place 2 at a; held by ann";
        assert_eq!(
            line(&place(None, &["ann"]), since, Some(Choice { needed: 1, offered: 4 })),
            expected
        );
        let mut reserved = place(None, &["ann"]);
        reserved.why.holders[0].metadata.insert("reason".to_owned(), "demo".to_owned());
        assert!(line(&reserved, since, None).ends_with("held by ann: \"demo\""));
        let reversed = line(&place(None, &["\u{202e}nna"]), since, None);
        assert!(reversed.ends_with("held by \\u{202e}nna"), "{reversed}");
    }

    #[test]
    fn a_refusal_of_one_of_several_locks_says_that_none_is_free() {
        let refused = || {
            let problem = serde_json::json!({ "type": "wait-timeout", "title": "", "status": 409, "detail": "",
                "outcome": "not_done", "lock": "a" });
            ClientError::Refused(serde_json::from_value(problem).expect("a problem")).into()
        };
        let locks = ["a", "b"]
            .map(|name| ClaimRequest { name: name.to_owned(), ..ClaimRequest::default() });
        let request = AcquireManyRequest { locks: locks.into(), ..AcquireManyRequest::default() };
        let mut wanted = LockRequest { with: WithTerms { request, terms: Terms::default() } };
        let text = "a was not free within --wait";
        assert_eq!(wanted.failure(refused()).text, text);
        wanted.with.terms.any = Some(true);
        assert_eq!(wanted.failure(refused()).text, format!("none of the 2 locks is free; {text}"));
    }

    #[test]
    fn a_request_for_several_locks_waits_for_the_one_that_is_held() {
        let held = place(None, &["ann"]);
        let mut free = Place { position: 1, ..held.clone() };
        free.why.cause = Cause::Queue;
        assert!(distance(&held) > distance(&free));
        let next = Place { position: 1, ..held };
        assert!(distance(&next) > distance(&free), "as far in its queue, and not free");
    }
}
