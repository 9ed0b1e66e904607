//! Publish and subscribe: clients that wait for a lock learn of its release by a message.
//!
//! A message is a part of the log, so subscribers of all nodes get it. The cluster does not keep it. Messages about
//! keys that end are made here, from the events of their locks.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use oarlock_core::event::{Event, EventKind};
use oarlock_core::outcome::{EndReason, Ended};
use oarlock_service::Service;
use oarlock_service::auth::needs;
use oarlock_service::auth::right::Scope;
use oarlock_service::called::recent_events::FoundEvents;
use oarlock_service::caller::{Caller, Counted};
use oarlock_service::error::ServiceError;
use oarlock_service::replicator::Replicator;
use tokio::sync::{OwnedSemaphorePermit, watch};

use crate::net::names;
use crate::redis::arguments::{is, wrong_count};
use crate::redis::error;
use crate::redis::glob::is_match;
use crate::redis::reply::{Reply, Version};

/// Longest message with its channel. Each node keeps thousands of them for its subscribers.
pub(crate) const MESSAGE_BYTES_MAX: usize = 4 * 1024;
/// What the names of all keys begin with. Who has a right over none of them has nothing to hear.
pub(crate) const KEYS: &str = "redis/";
/// Channels and patterns that one client may follow.
const TOPICS_MAX: usize = 1_000;

/// What a client follows: a channel, or all channels that match a pattern.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Topic {
    Channel(Bytes),
    Pattern(Bytes),
}

/// How many clients of this node follow each topic.
#[derive(Debug, Default)]
pub(crate) struct Followers(Mutex<BTreeMap<Topic, usize>>);

impl Followers {
    fn topics(&self) -> MutexGuard<'_, BTreeMap<Topic, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The numbers of clients of this node that follow each of these channels by its name, with spaces between them.
    pub(crate) fn count(&self, channels: &[Bytes]) -> String {
        let topics = self.topics();
        let of = |channel: &Bytes| topics.get(&Topic::Channel(channel.clone())).copied();
        let counts = channels.iter().map(|channel| of(channel).unwrap_or_default().to_string());
        counts.collect::<Vec<_>>().join(" ")
    }

    /// The number of clients of this node that get a message.
    pub(crate) fn of(&self, channel: &Bytes) -> usize {
        let topics = self.topics();
        let exact = topics.get(&Topic::Channel(channel.clone())).copied().unwrap_or_default();
        let patterns = topics.range(Topic::Pattern(Bytes::new())..);
        let matching = patterns.filter(|(topic, _)| topic.has(channel));
        exact + matching.map(|(_, count)| count).sum::<usize>()
    }
}

/// The reply to PUBSUB but for NUMSUB, which tells about the clients of this node.
pub(crate) fn look(followers: &Followers, name: &[u8], arguments: &[Bytes]) -> Reply {
    let topics = followers.topics();
    match arguments {
        [] => wrong_count(name),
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

impl Topic {
    fn has(&self, channel: &[u8]) -> bool {
        match self {
            Self::Channel(name) => name == channel,
            Self::Pattern(pattern) => is_match(pattern, channel),
        }
    }

    fn text(&self) -> &Bytes {
        match self {
            Self::Channel(text) | Self::Pattern(text) => text,
        }
    }
}

/// What a client follows, and the events that it has not seen.
pub(crate) struct Subscription {
    topics: BTreeSet<Topic>,
    caller: Caller,
    followers: Arc<Followers>,
    /// The revision that is wanted next.
    from: u64,
    news: watch::Receiver<u64>,
    /// Ready when the node cannot promise to see all messages. Never locked: the mutex lets threads share
    /// a session.
    end: Mutex<Pin<Box<dyn Future<Output = &'static str> + Send>>>,
    _place: (OwnedSemaphorePermit, Counted),
}

impl Drop for Subscription {
    fn drop(&mut self) {
        for topic in std::mem::take(&mut self.topics) {
            self.forget(&topic);
        }
    }
}

impl Subscription {
    pub(crate) fn new<R: Replicator>(
        service: &Arc<Service<R>>,
        caller: &Caller,
        followers: &Arc<Followers>,
    ) -> Result<Self, ServiceError> {
        service.permit_part(caller, needs::ASK, Scope::Prefix(KEYS), format_args!("SUBSCRIBE"))?;
        let place = (service.stream_place()?, caller.count_stream()?);
        // Subscribed before the range is read, so that no event falls in between.
        let news = service.recent().news();
        let (_, from) = service.recent().range();
        let ending = Arc::clone(service);
        let caller = caller.clone();
        let follower = caller.clone();
        let end: Pin<Box<dyn Future<Output = _> + Send>> =
            Box::pin(async move { ending.streams_end(&caller).await });
        let followers = Arc::clone(followers);
        Ok(Self {
            topics: BTreeSet::new(),
            caller: follower,
            followers,
            from,
            news,
            end: Mutex::new(end),
            _place: place,
        })
    }

    /// How many channels and patterns the client follows.
    pub(crate) fn count(&self) -> (usize, usize) {
        let channels =
            self.topics.iter().filter(|topic| matches!(topic, Topic::Channel(_))).count();
        (channels, self.topics.len() - channels)
    }

    fn follow(&mut self, topic: Topic) {
        if self.topics.insert(topic.clone()) {
            *self.followers.topics().entry(topic).or_default() += 1;
        }
    }

    fn forget(&self, topic: &Topic) {
        let mut topics = self.followers.topics();
        if let Some(count) = topics.get_mut(topic) {
            *count -= 1;
            if *count == 0 {
                topics.remove(topic);
            }
        }
    }

    /// Waits for messages and appends them. The error says why there will be no more.
    pub(crate) async fn next<R: Replicator>(
        &mut self,
        service: &Service<R>,
        version: Version,
        out: &mut Vec<u8>,
    ) -> Result<(), &'static str> {
        loop {
            self.news.borrow_and_update();
            match service.recent().read(self.from) {
                FoundEvents::Gap { .. } => return Err("the client reads too slowly"),
                FoundEvents::Events(batch) => {
                    for event in batch.iter().filter(|event| event.revision.0 >= self.from) {
                        self.send(event, version, out);
                    }
                    self.from = batch.last().map_or(self.from, |last| last.revision.0 + 1);
                    if !out.is_empty() {
                        return Ok(());
                    }
                }
                FoundEvents::Nothing => {
                    let end = self.end.get_mut().unwrap_or_else(PoisonError::into_inner);
                    tokio::select! {
                        biased;
                        why = end => return Err(why),
                        changed = self.news.changed() => {
                            changed.map_err(|_| "this node is shutting down")?;
                        }
                    }
                }
            }
        }
    }

    fn send(&self, event: &Event, version: Version, out: &mut Vec<u8>) {
        match &event.kind {
            EventKind::Published(message) => {
                let channel = message.channel.as_bytes();
                let text = message.text.as_bytes();
                self.send_message(channel, text, version, out);
            }
            // A name may be a secret, so only those learn of its end who could ask for the lock.
            EventKind::Ended { ended, .. } if self.caller.sees(&ended.name) => {
                let Some((database, key, what)) = end_of_key(ended) else { return };
                let [space, event] =
                    [("space", &key[..]), ("event", what.as_bytes())].map(|(kind, subject)| {
                        [format!("__key{kind}@{database}__:").as_bytes(), subject].concat()
                    });
                self.send_message(&space, what.as_bytes(), version, out);
                self.send_message(&event, &key, version, out);
            }
            _ => {}
        }
    }

    fn send_message(&self, channel: &[u8], text: &[u8], version: Version, out: &mut Vec<u8>) {
        for topic in self.topics.iter().filter(|topic| topic.has(channel)) {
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

/// The database and key of a lock that has ended, and what Redis calls that.
fn end_of_key(ended: &Ended) -> Option<(&str, Vec<u8>, &'static str)> {
    let what = match ended.how {
        EndReason::Expired => "expired",
        EndReason::Released | EndReason::Forced => "del",
        _ => return None,
    };
    let (database, key) = ended.name.as_str().strip_prefix("redis/")?.split_once('/')?;
    let is_key = ended.token.is_some() && database.parse::<u8>().is_ok();
    is_key.then(|| (database, names::to_key(key), what))
}

/// The replies to SUBSCRIBE and its kin, one for each topic; `None` if this is another command. `begin`
/// makes the subscription of a client that has none.
pub(crate) fn answer(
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
    let (word, follows, topic) = kinds.into_iter().find(|(word, ..)| is(name, word))?;
    let confirmation = |text: Reply, left: usize| {
        Reply::Push(vec![Reply::bulk(word.as_bytes()), text, Reply::count(left)])
    };
    let mut topics: Vec<Topic> = arguments.iter().cloned().map(topic).collect();
    if follows && topics.is_empty() {
        return Some(vec![wrong_count(name)]);
    }
    let followed = subscription.as_ref().map_or(0, |it| it.topics.len());
    if follows && followed + topics.len() > TOPICS_MAX {
        return Some(vec![Reply::Error(format!(
            "ERR a client follows at most {TOPICS_MAX} topics"
        ))]);
    }
    if topics.iter().any(|topic| topic.text().len() > MESSAGE_BYTES_MAX) {
        return Some(vec![Reply::Error(format!(
            "ERR a channel has at most {MESSAGE_BYTES_MAX} bytes"
        ))]);
    }
    if follows && subscription.is_none() {
        match begin() {
            Ok(new) => *subscription = Some(new),
            Err(refused) => return Some(vec![refused]),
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
            if follows {
                subscription.follow(topic);
            } else if subscription.topics.remove(&topic) {
                subscription.forget(&topic);
            }
        }
        replies.push(confirmation(text, subscription.as_ref().map_or(0, |it| it.topics.len())));
    }
    if subscription.as_ref().is_some_and(|it| it.topics.is_empty()) {
        *subscription = None;
    }
    Some(replies)
}
