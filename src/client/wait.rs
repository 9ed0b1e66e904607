//! Waiting for locks over events, which show at any time that the node lives.
//!
//! ```text
//!  POST … Accept: text/event-stream -> queued* -> granted | refused
//!                        |  silence, or a broken connection
//!                        +-> the next node, with the same request id: the place in the queue stays
//! ```
//!
//! A node that has no room for another stream, and a proxy that passes none, answer once at the end.

use std::fmt;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, StatusCode};
use oarlock_core::limits::WAIT_MS_MAX;
use serde_json::Value;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::call::{HttpCall, Repeat, encode, is_stranger, read};
use crate::client::{Client, IdFrom, STAGGER};
use crate::connection::{Answer, HttpConnection, Lost, Purpose, Sent, is_events, whole};
use crate::error::{ClientError, refusal};
use crate::events::{Broken, Events};
use crate::race::{Pauses, TryReport, Turn, after, race};
use crate::stream::Place;
use crate::time::ms;
use crate::wire::{Fate, Freeze, Problem};

/// A node writes at least a comment every 10 s. One that is silent for longer is lost.
const SILENCE_MAX: Duration = Duration::from_secs(12);
/// How long the cluster keeps the place of a request whose node is silent: longer than a silent node
/// stays unnoticed, and than it takes to reach another one.
pub(crate) const GRACE_MS: u64 = 20_000;
/// Pause before a request in a queue asks whether its renewed credential is there.
const LOOK_AGAIN: Duration = Duration::from_secs(1);
/// After a wait of this length the next requests take a connection of their own at once. A node ends a wait on a shared
/// connection after 150 ms.
const LONG_WAIT_MS: u64 = 120;
/// The cluster remembers the id of a request that waited, however briefly.
pub(crate) const SHORTEST_WAIT_MS: u64 = 1;

/// The place of a request that waits for a lock.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Queued {
    /// Where the request stands, and what it waits for.
    pub place: Place,
    /// The id under which [`Client::release`] leaves the queue, or gives the lock back if it was granted
    /// meanwhile. Nodes of the first release do not send it.
    pub lease_id: Option<String>,
    /// The freezes that cover the lock, the widest first. `None` from nodes up to release 0.2.0, which do not send them.
    pub freezes: Option<Vec<Freeze>>,
}

impl fmt::Debug for Queued {
    /// Without the lease id, which is the right to release the lock.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queued").field("place", &self.place).finish_non_exhaustive()
    }
}

/// Receives each new place.
pub(crate) type OnQueued<'a> = &'a mut (dyn FnMut(Queued) + Send);

/// How a node takes a request that may wait.
enum Begun {
    Over(Answer),
    Waits(Box<(HttpConnection, Events)>),
}

impl Client {
    /// Sends an acquire and waits for its response.
    ///
    /// Below feature level 7, a wait ends with `wait-timeout` after an hour. New nodes shorten a
    /// longer wait themselves. Old nodes reject it, so it is shortened here and sent again.
    pub(crate) async fn acquired(
        &self,
        path: &str,
        body: Bytes,
        wait: Duration,
        on_queued: OnQueued<'_>,
        id_from: IdFrom,
    ) -> Result<Answer, ClientError> {
        let answer = self.acquired_as_is(path, body.clone(), wait, on_queued, id_from).await?;
        if answer.0 != StatusCode::BAD_REQUEST || ms(wait) <= WAIT_MS_MAX {
            return Ok(answer);
        }
        let shortened = with_wait(&body, WAIT_MS_MAX)?;
        let hour = Duration::from_millis(WAIT_MS_MAX);
        Box::pin(self.acquired_as_is(path, shortened, hour, on_queued, id_from)).await
    }

    async fn acquired_as_is(
        &self,
        path: &str,
        body: Bytes,
        wait: Duration,
        on_queued: OnQueued<'_>,
        id_from: IdFrom,
    ) -> Result<Answer, ClientError> {
        self.nodes.look_who_asks();
        let credentials = &self.nodes.credentials;
        let mut has_place = false;
        let mut refused_at = None;
        loop {
            let identity = credentials.number();
            let mut is_placed = false;
            let mut on_queued = |queued| {
                is_placed = true;
                on_queued(queued);
            };
            let answer =
                self.acquired_once(path, body.clone(), wait, &mut on_queued, id_from).await;
            if !is_stranger(&answer) {
                return answer;
            }
            // A credential that ends during a wait leaves the outcome open, also before the first event.
            if is_placed || answer.as_ref().is_ok_and(|(_, body)| is_open(body)) {
                has_place = true;
                refused_at = None;
            }
            let is_first = refused_at.is_none();
            let now = Instant::now();
            let refused_for = now.saturating_duration_since(*refused_at.get_or_insert(now));
            let is_new = self.nodes.has_new_identity(identity).await;
            if is_new && is_first {
                continue;
            }
            // The cluster keeps the place for a while, in which the credential may be renewed.
            let may_change = is_new || has_place && credentials.can_change();
            if !may_change || ms(refused_for) >= GRACE_MS {
                return answer;
            }
            sleep(LOOK_AGAIN).await;
        }
    }

    async fn acquired_once(
        &self,
        path: &str,
        body: Bytes,
        wait: Duration,
        on_queued: OnQueued<'_>,
        id_from: IdFrom,
    ) -> Result<Answer, ClientError> {
        let mut call = HttpCall::new(Method::POST, path, body, Repeat::Freely);
        if !wait.is_zero() {
            let mut in_doubt = false;
            // The last wait is the guess for this one. A request that does not wait costs the nodes least.
            let last_wait_ms = self.nodes.last_wait_ms.load(Relaxed);
            call.waits_briefly = last_wait_ms > 0;
            if id_from == IdFrom::Call
                && last_wait_ms < LONG_WAIT_MS
                && let Some(answer) = self.answered_soon(&call, &mut in_doubt).await
            {
                return Ok(answer);
            }
            let call = HttpCall { may_share: false.into(), ..call };
            return Box::pin(self.waited(&call, wait, on_queued, in_doubt)).await;
        }
        let (answer, has_copies) = self.raced(&call).await?;
        if has_copies && id_from != IdFrom::Program && is_held(&answer) {
            return Box::pin(self.settled(&call, answer)).await;
        }
        Ok(answer)
    }

    /// Makes the refusal of a request final whose copies may still be on their way: a slow node could send one
    /// to the leader when the lock is free again, for a client that has given up. The cluster remembers the id of
    /// a request that waited, however briefly, and answers all copies alike.
    async fn settled(&self, call: &HttpCall<'_>, refused: Answer) -> Result<Answer, ClientError> {
        let body = with_wait(&call.body, SHORTEST_WAIT_MS)?;
        let mut again = HttpCall::new(Method::POST, call.path, body, Repeat::Freely);
        again.may_share = false.into();
        match self.answered(&again).await {
            Ok(answer) if answer.0.is_success() => Ok(answer),
            Ok(_wait_timeout) => Ok(refused),
            Err(error) => Err(ClientError::Unknown(format!(
                "the lock was held, and a node that is silent may still take it: {error}"
            ))),
        }
    }

    /// Takes a lock that is free, or soon will be, over the connection that calls share. The request that waits longer has the
    /// same request id, so both have one effect. `in_doubt` is set if the request may hold the lock or stand in its queue.
    async fn answered_soon(&self, call: &HttpCall<'_>, in_doubt: &mut bool) -> Option<Answer> {
        let node = self.nodes.first(|_| true)?;
        let sent = Sent::default();
        let answer = match timeout(STAGGER, self.ask_shared(call, node, &sent)).await {
            Ok(answer) => answer?.and_then(|it| self.useful(it)),
            Err(_) => Err(Lost::InDoubt("no answer".to_owned())),
        };
        if answer.is_ok() {
            self.nodes.put_first(node);
        }
        match answer {
            // A wait may end any conflict, such as that with another limit of permits.
            Ok((StatusCode::CONFLICT, body)) => {
                self.nodes.last_wait_ms.store(LONG_WAIT_MS, Relaxed);
                *in_doubt = is_open(&body);
                None
            }
            Ok(answer) => Some(answer),
            Err(lost) => {
                *in_doubt = matches!(lost, Lost::InDoubt(_));
                None
            }
        }
    }

    async fn waited(
        &self,
        call: &HttpCall<'_>,
        wait: Duration,
        on_queued: OnQueued<'_>,
        in_doubt: bool,
    ) -> Result<Answer, ClientError> {
        let until = after(self.options.deadline.saturating_add(wait));
        let pace = self.pace(until, STAGGER, SILENCE_MAX, true);
        let mut report = TryReport::default();
        let mut pauses = Pauses::new();
        report.in_doubt |= in_doubt;
        loop {
            let attempt = |turn| self.enqueue(call, turn);
            let (node, begun) = race(&self.nodes, pace, &mut report, attempt).await?;
            let (mut connection, mut events) = match begun {
                Begun::Over(answer) => return Ok(answer),
                Begun::Waits(begun) => *begun,
            };
            let answer = match timeout_at(until, last_event(&mut events, &mut *on_queued)).await {
                Ok(answer) => answer.and_then(|it| self.useful(it)),
                Err(_) => Err(Lost::InDoubt("no answer when the wait was over".to_owned())),
            };
            match answer {
                Ok(answer) => {
                    connection.leave(events.body);
                    self.nodes.keep(node, connection);
                    return Ok(answer);
                }
                // The node may have put the request into the queue before it failed.
                Err(Lost::InDoubt(why) | Lost::Leaks(why)) => {
                    report.in_doubt = true;
                    report.add(node, why);
                }
                Err(Lost::NotDone(why) | Lost::Uncertified(why)) => report.add(node, why),
                Err(Lost::Busy((status, body))) if !report.in_doubt => {
                    return Err(refusal(status, &body));
                }
                Err(busy @ Lost::Busy(_)) => report.add(node, busy.to_string()),
            }
            self.nodes.put_last(node);
            pauses.after_failure(&self.nodes).await;
        }
    }

    async fn enqueue(&self, call: &HttpCall<'_>, turn: Turn) -> Result<Begun, Lost> {
        let (connection, response) = self.begin(call, Purpose::Events, &turn).await?;
        if is_events(&response) {
            let events = Events::new(response.into_body());
            return Ok(Begun::Waits(Box::new((connection, events))));
        }
        let answer = whole(response).await?;
        // Streams have bounds of their own, for nodes and for credentials.
        let has_no_room =
            [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE].contains(&answer.0);
        if !has_no_room {
            self.nodes.keep(turn.node, connection);
            return self.useful(answer).map(Begun::Over);
        }
        // A proxy may have passed the request on.
        if matches!(self.useful(answer), Err(Lost::InDoubt(_))) {
            turn.sent.lose();
        }
        self.ask(call, turn).await.map(Begun::Over)
    }
}

/// The body of an acquire with another `wait_ms`.
fn with_wait(body: &[u8], wait_ms: u64) -> Result<Bytes, ClientError> {
    let mut request: Value = read(StatusCode::OK, body)?;
    request["wait_ms"] = wait_ms.into();
    encode(&request)
}

/// Whether a refusal leaves open what becomes of the request.
fn is_open(body: &[u8]) -> bool {
    serde_json::from_slice::<Problem>(body).is_ok_and(|it| it.outcome == Fate::Unknown)
}

fn is_held(answer: &Answer) -> bool {
    let (status, body) = answer;
    let problem = || serde_json::from_slice::<Problem>(body);
    *status == StatusCode::CONFLICT
        && problem().is_ok_and(|it| ["lock-held", "frozen"].contains(&it.kind.as_str()))
}

/// Reads until the wait is over, and makes an ordinary answer of the last event.
async fn last_event(events: &mut Events, on_queued: OnQueued<'_>) -> Result<Answer, Lost> {
    loop {
        let event = events.next(SILENCE_MAX).await.map_err(|broken| match broken {
            Broken::Lost(why) | Broken::Nonsense(why) => Lost::InDoubt(why),
        })?;
        let status = match event.kind.as_str() {
            "granted" => StatusCode::OK,
            "refused" => {
                let problem = serde_json::from_value::<Problem>(event.data.clone());
                let status = problem.ok().and_then(|it| StatusCode::from_u16(it.status).ok());
                status.ok_or_else(|| Lost::InDoubt("a refusal without a status".to_owned()))?
            }
            "queued" => {
                let lease_id = event.data["lease_id"].as_str().map(str::to_owned);
                let freezes = serde_json::from_value(event.data["freezes"].clone()).ok();
                if let Ok(place) = serde_json::from_value(event.data) {
                    on_queued(Queued { place, lease_id, freezes });
                }
                continue;
            }
            // An event that a newer node knows.
            _ => continue,
        };
        return Ok((status, event.data.to_string().into()));
    }
}
