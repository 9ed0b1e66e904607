//! Pub/sub, which lock clients use to wake waiters when a lock is released.
//!
//! A published message goes through the Raft log, so subscribers on all nodes receive it. It is not
//! stored in the state machine. Keyspace notifications (`expired` and `del`) are generated locally
//! from lock events.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use oarlock_core::event::{Event, EventKind};
use oarlock_core::outcome::{EndReason, LeaseEnd};
use oarlock_service::Service;
use oarlock_service::access::caller::Caller;
use oarlock_service::auth::permission::Scope;
use oarlock_service::auth::route_actions;
use oarlock_service::gateway::recent_events::{Cursor, FoundEvents};
use oarlock_service::gateway::streams::StreamPermit;
use oarlock_service::replicator::Replicator;
use oarlock_service::rpc::error::ServiceError;

pub(crate) use super::topic::KEYS;
use super::topic::{Topic, interests_of};
use crate::net::names;
use crate::redis::arguments::{is, wrong_arity};
use crate::redis::error;
use crate::redis::glob::{is_match, match_within};
use crate::redis::reply::{Reply, RespVersion};

/// Maximum size of a message plus its channel name. Each node buffers thousands of recent messages
/// for its subscribers.
pub(crate) const MESSAGE_BYTES_MAX: usize = 4 * 1024;
/// Maximum number of channels and patterns per client.
const TOPICS_MAX: usize = 1_000;
/// Limit on the work of counting the pattern subscriptions of one message, about a millisecond.
/// Subscribers choose that cost, and could otherwise stall every script that publishes.
const COUNTING_STEPS_MAX: usize = 100_000;

/// The number of subscribers on this node for each channel and pattern.
#[derive(Debug, Default)]
pub(crate) struct SubscriberCounts(Mutex<BTreeMap<Topic, usize>>);

impl SubscriberCounts {
    fn topics(&self) -> MutexGuard<'_, BTreeMap<Topic, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of local subscribers of each channel, separated by spaces. Pattern
    /// subscriptions are not included.
    pub(crate) fn count(&self, channels: &[Bytes]) -> String {
        let topics = self.topics();
        let of = |channel: &Bytes| topics.get(&Topic::Channel(channel.clone())).copied();
        let counts = channels.iter().map(|channel| of(channel).unwrap_or_default().to_string());
        counts.collect::<Vec<_>>().join(" ")
    }

    /// Returns the number of local subscriptions that match `channel`, by name or by pattern.
    /// Patterns beyond [`COUNTING_STEPS_MAX`] are not counted.
    pub(crate) fn matching(&self, channel: &Bytes) -> usize {
        let topics = self.topics();
        let exact = topics.get(&Topic::Channel(channel.clone())).copied().unwrap_or_default();
        let patterns = topics.range(Topic::Pattern(Bytes::new())..);
        let mut steps_left = COUNTING_STEPS_MAX;
        let mut total = exact;
        for (pattern, count) in patterns {
            match match_within(pattern.text(), channel, &mut steps_left) {
                Some(true) => total += count,
                Some(false) => {}
                None => break,
            }
        }
        total
    }
}

/// Handles the PUBSUB subcommands that report only on this node, which is all except NUMSUB.
pub(crate) fn local_pubsub(
    subscribers: &SubscriberCounts,
    name: &[u8],
    arguments: &[Bytes],
) -> Reply {
    let topics = subscribers.topics();
    match arguments {
        [] => wrong_arity(name),
        [word, pattern @ ..] if is(word, "CHANNELS") && pattern.len() < 2 => {
            let matches = |text: &Bytes| pattern.iter().all(|pattern| is_match(pattern, text));
            let channels = topics.keys().filter_map(|topic| match topic {
                Topic::Channel(text) if matches(text) => Some(Reply::Bulk(text.clone())),
                Topic::Channel(_) | Topic::Pattern(_) => None,
            });
            Reply::Array(channels.collect())
        }
        [word] if is(word, "NUMPAT") => {
            Reply::count(topics.keys().filter(|topic| matches!(topic, Topic::Pattern(_))).count())
        }
        [word, ..] => error::subcommand("PUBSUB", &["CHANNELS", "NUMSUB", "NUMPAT"], word),
    }
}

/// A client's subscribed topics and its position in the event stream.
pub(crate) struct Subscription {
    topics: BTreeSet<Topic>,
    caller: Caller,
    subscribers: Arc<SubscriberCounts>,
    /// The prefixes of the locks whose keyspace notifications the caller may receive.
    visible: Vec<String>,
    cursor: Cursor,
    /// Completes when this node can no longer guarantee that it sees all messages. The mutex is
    /// never locked; it only makes the session `Sync`.
    end: Mutex<Pin<Box<dyn Future<Output = &'static str> + Send>>>,
    _stream_slot: StreamPermit,
}

impl Drop for Subscription {
    fn drop(&mut self) {
        for topic in std::mem::take(&mut self.topics) {
            self.decrement_count(&topic);
        }
    }
}

impl Subscription {
    pub(crate) fn new<R: Replicator>(
        service: &Arc<Service<R>>,
        caller: &Caller,
        subscribers: &Arc<SubscriberCounts>,
    ) -> Result<Self, ServiceError> {
        service.permit_partial(
            caller,
            route_actions::ASK,
            Scope::Prefix(KEYS),
            format_args!("SUBSCRIBE"),
        )?;
        let stream_slot = service.stream_permit(caller)?;
        let visible =
            service.visible_freeze_prefixes(caller, KEYS).unwrap_or_else(|| vec![KEYS.to_owned()]);
        let cursor = service.recent().cursor(service.recent().next_revision(), []);
        let ending = Arc::clone(service);
        let caller = caller.clone();
        let subscriber = caller.clone();
        let end: Pin<Box<dyn Future<Output = _> + Send>> =
            Box::pin(async move { ending.streams_end(&caller).await });
        let subscribers = Arc::clone(subscribers);
        Ok(Self {
            topics: BTreeSet::new(),
            caller: subscriber,
            subscribers,
            visible,
            cursor,
            end: Mutex::new(end),
            _stream_slot: stream_slot,
        })
    }

    /// Returns the number of subscribed channels and of subscribed patterns.
    pub(crate) fn count(&self) -> (usize, usize) {
        let channels =
            self.topics.iter().filter(|topic| matches!(topic, Topic::Channel(_))).count();
        (channels, self.topics.len() - channels)
    }

    fn add_topic(&mut self, topic: Topic) {
        if self.topics.insert(topic.clone()) {
            for interest in interests_of(&topic, &self.visible) {
                self.cursor.add_interest(interest);
            }
            *self.subscribers.topics().entry(topic).or_default() += 1;
        }
    }

    fn remove_topic(&mut self, topic: &Topic) {
        if self.topics.remove(topic) {
            for interest in interests_of(topic, &self.visible) {
                self.cursor.remove_interest(&interest);
            }
            self.decrement_count(topic);
        }
    }

    fn decrement_count(&self, topic: &Topic) {
        let mut topics = self.subscribers.topics();
        if let Some(count) = topics.get_mut(topic) {
            *count -= 1;
            if *count == 0 {
                topics.remove(topic);
            }
        }
    }

    /// Waits for messages and appends them to `out`. An error gives the reason why the subscription
    /// ended.
    pub(crate) async fn next(
        &mut self,
        version: RespVersion,
        out: &mut Vec<u8>,
    ) -> Result<(), &'static str> {
        loop {
            match self.cursor.read() {
                FoundEvents::Gap { .. } => return Err("the client is reading too slowly"),
                FoundEvents::Events(unread) => {
                    for event in unread.events() {
                        self.send(event, version, out);
                    }
                    if !out.is_empty() {
                        return Ok(());
                    }
                }
                FoundEvents::Nothing => {
                    let end = self.end.get_mut().unwrap_or_else(PoisonError::into_inner);
                    tokio::select! {
                        biased;
                        why = end => return Err(why),
                        () = self.cursor.changed() => {}
                    }
                }
            }
        }
    }

    fn send(&self, event: &Event, version: RespVersion, out: &mut Vec<u8>) {
        match &event.kind {
            EventKind::Published(message) => {
                let channel = message.channel.as_bytes();
                let text = message.body.as_bytes();
                self.send_message(channel, text, version, out);
            }
            // A key name may be secret, so notify only callers that are permitted to see the lock.
            EventKind::Ended { ended, .. } if self.caller.sees(&ended.name) => {
                let Some((database, key, event_name)) = keyspace_event(ended) else { return };
                let [keyspace, event] = [("space", &key[..]), ("event", event_name.as_bytes())]
                    .map(|(kind, subject)| {
                        [format!("__key{kind}@{database}__:").as_bytes(), subject].concat()
                    });
                self.send_message(&keyspace, event_name.as_bytes(), version, out);
                self.send_message(&event, &key, version, out);
            }
            _ => {}
        }
    }

    fn send_message(&self, channel: &[u8], text: &[u8], version: RespVersion, out: &mut Vec<u8>) {
        for topic in self.topics.iter().filter(|topic| topic.matches_channel(channel)) {
            let mut parts = match topic {
                Topic::Channel(_) => vec![Reply::bulk(b"message")],
                Topic::Pattern(pattern) => {
                    vec![Reply::bulk(b"pmessage"), Reply::Bulk(pattern.clone())]
                }
            };
            parts.extend([Reply::bulk(channel), Reply::bulk(text)]);
            Reply::Push(parts).write(version, out);
        }
    }
}

/// Returns the database, key and Redis event name for an ended lease, or `None` if it causes no
/// keyspace notification.
fn keyspace_event(ended: &LeaseEnd) -> Option<(&str, Vec<u8>, &'static str)> {
    let event_name = match ended.end_reason {
        EndReason::Expired => "expired",
        EndReason::Released | EndReason::Forced => "del",
        _ => return None,
    };
    let (database, key) = ended.name.as_str().strip_prefix("redis/")?.split_once('/')?;
    let is_key = ended.token.is_some() && database.parse::<u8>().is_ok();
    is_key.then(|| (database, names::to_key(key), event_name))
}

/// Handles SUBSCRIBE, PSUBSCRIBE, UNSUBSCRIBE and PUNSUBSCRIBE, with one reply per topic. Returns
/// `None` for other commands. `begin` creates the subscription if the client has none yet.
pub(crate) fn handle(
    subscription: &mut Option<Subscription>,
    begin: impl FnOnce() -> Result<Subscription, Reply>,
    request: &[Bytes],
) -> Option<Vec<Reply>> {
    let (name, arguments) = request.split_first()?;
    let kinds = [
        ("subscribe", true, Topic::Channel as fn(Bytes) -> Topic),
        ("psubscribe", true, Topic::Pattern),
        ("unsubscribe", false, Topic::Channel),
        ("punsubscribe", false, Topic::Pattern),
    ];
    let (word, is_subscribe, topic) = kinds.into_iter().find(|(word, ..)| is(name, word))?;
    let confirmation = |text: Reply, left: usize| {
        Reply::Push(vec![Reply::bulk(word.as_bytes()), text, Reply::count(left)])
    };
    let mut topics: Vec<Topic> = arguments.iter().cloned().map(topic).collect();
    if is_subscribe && topics.is_empty() {
        return Some(vec![wrong_arity(name)]);
    }
    let subscribed = subscription.as_ref().map_or(0, |it| it.topics.len());
    if is_subscribe && subscribed + topics.len() > TOPICS_MAX {
        return Some(vec![Reply::Error(format!(
            "ERR a client can subscribe to at most {TOPICS_MAX} channels and patterns"
        ))]);
    }
    if topics.iter().any(|topic| topic.text().len() > MESSAGE_BYTES_MAX) {
        return Some(vec![Reply::Error(format!(
            "ERR a channel name must be at most {MESSAGE_BYTES_MAX} bytes long"
        ))]);
    }
    if is_subscribe && subscription.is_none() {
        match begin() {
            Ok(new) => *subscription = Some(new),
            Err(error_reply) => return Some(vec![error_reply]),
        }
    }
    if topics.is_empty() {
        let is_kind = |other: &&Topic| **other == topic(other.text().clone());
        let all = subscription.iter().flat_map(|it| it.topics.iter().filter(is_kind));
        topics = all.cloned().collect();
    }
    if topics.is_empty() {
        let left = subscription.as_ref().map_or(0, |it| it.topics.len());
        return Some(vec![confirmation(Reply::Nil, left)]);
    }
    let mut replies = Vec::with_capacity(topics.len());
    for topic in topics {
        let text = Reply::Bulk(topic.text().clone());
        if let Some(subscription) = subscription {
            if is_subscribe {
                subscription.add_topic(topic);
            } else {
                subscription.remove_topic(&topic);
            }
        }
        replies.push(confirmation(text, subscription.as_ref().map_or(0, |it| it.topics.len())));
    }
    if subscription.as_ref().is_some_and(|it| it.topics.is_empty()) {
        *subscription = None;
    }
    Some(replies)
}
