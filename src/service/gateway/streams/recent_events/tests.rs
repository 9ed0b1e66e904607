//! Tests of the event buffer: which cursors are woken, and when they are notified of a gap.

use futures_util::FutureExt as _;
use oarlock_core::command::Message;
use oarlock_core::event::{Event, EventKind};
use oarlock_core::ids::{LockName, Metadata, Owner, Payload, Revision, SessionId};
use oarlock_core::query::name_range::NameRange;

use super::{
    Cursor, ERASE_AFTER_BYTES, FoundEvents, Interest, InterestKind, RecentEvents, lock, trim,
    watched_lock,
};

/// Whether a watch of these prefixes reports the events of a lock.
fn matches_any_prefix(name: &LockName, prefixes: &[String]) -> bool {
    prefixes.iter().any(|prefix| NameRange::Prefix(prefix.clone()).concerns(name))
}

fn events(revisions: std::ops::RangeInclusive<u64>) -> Vec<Event> {
    let kind = EventKind::SessionOpened { session_id: SessionId(1) };
    revisions
        .map(|number| Event { revision: Revision(number), wall_ms: 0, kind: kind.clone() })
        .collect()
}

/// Parses a lock name, or `!` and a frozen name or prefix.
fn name(text: &str) -> LockName {
    let parse = |text| LockName::new(text).expect("the name is valid");
    text.strip_prefix('!').map_or_else(|| parse(text), |frozen| parse(frozen).of_freeze())
}

pub(super) fn reopened(revision: u64, lock: &str) -> Event {
    let kind = EventKind::Reopened { name: name(lock) };
    Event { revision: Revision(revision), wall_ms: 0, kind }
}

/// Adds one event of a lock, and returns its revision.
fn write(recent: &RecentEvents, lock: &str) -> u64 {
    let revision = recent.next_revision();
    recent.push(vec![reopened(revision, lock)]);
    revision
}

fn watch(recent: &RecentEvents, from: u64, prefix: &str) -> Cursor {
    recent.cursor(from, [Interest::new(InterestKind::LocksUnder, prefix)])
}

fn is_woken(cursor: &Cursor) -> bool {
    cursor.changed().now_or_never().is_some()
}

/// Reads to the end. Returns the last gap, and the revisions under `prefix` that follow it.
fn drain(cursor: &mut Cursor, prefix: &str) -> (Option<u64>, Vec<u64>) {
    let prefixes = [prefix.to_owned()];
    let is_watched = |event: &&Event| {
        watched_lock(&event.kind).is_some_and(|name| matches_any_prefix(name, &prefixes))
    };
    let mut found = (None, Vec::new());
    loop {
        match cursor.read() {
            FoundEvents::Events(unread) => {
                found.1.extend(unread.events().filter(is_watched).map(|event| event.revision.0));
            }
            FoundEvents::Gap { oldest } => found = (Some(oldest), Vec::new()),
            FoundEvents::Nothing => return found,
        }
    }
}

#[test]
fn ring_starts_after_state_revision() {
    let recent = RecentEvents::new(7, 10);
    assert!(matches!(recent.read(7), FoundEvents::Gap { oldest: 8 }));
    assert!(matches!(recent.read(8), FoundEvents::Nothing));
    recent.push(events(8..=9));
    assert!(matches!(recent.read(9), FoundEvents::Events(found) if found.events().count() == 1));
}

#[test]
fn installed_snapshot_is_reported_as_gap() {
    let recent = RecentEvents::new(0, 10);
    let mut idle = watch(&recent, 1, "quiet/");
    recent.push(events(1..=3));
    recent.push(events(20..=21));
    assert!(matches!(recent.read(4), FoundEvents::Gap { oldest: 20 }));
    assert!(is_woken(&idle) && idle.position() < 20);
    assert_eq!(drain(&mut idle, "quiet/"), (Some(20), vec![]));
    recent.skip_to(30);
    assert!(matches!(recent.read(22), FoundEvents::Gap { oldest: 31 }));
    assert!(is_woken(&idle));
    assert_eq!(drain(&mut idle, "quiet/"), (Some(31), vec![]));
    recent.skip_to(5);
    assert_eq!(recent.next_revision(), 31);
}

#[test]
fn ring_drops_spare_batch_capacity() {
    let recent = RecentEvents::new(0, 10);
    let mut few = events(1..=2);
    few.reserve(1_000);
    recent.push(few);
    assert!(matches!(recent.read(1), FoundEvents::Events(found) if found.batch.capacity() == 2));
}

#[test]
fn ring_is_bounded_by_event_count() {
    let recent = RecentEvents::new(0, 10);
    for at in 0..100 {
        recent.push(events(at * 3 + 1..=at * 3 + 3));
    }
    assert!(matches!(recent.read(1), FoundEvents::Gap { oldest: 292 }));
}

#[test]
fn event_wakes_exactly_the_watches_that_report_it() {
    let prefixes = ["", "a", "a/", "a/b", "a/b/", "a/b/c", "a/bb", "a/c", "ab", "b/"];
    let locks = ["a", "a/a", "a/b", "a/b/c", "a/bc", "b", "c", "!/", "!a/", "!a/b", "!a/b/", "!c/"];
    let recent = RecentEvents::new(0, 100);
    let mut cursors = prefixes.map(|prefix| watch(&recent, 1, prefix));
    for lock in locks {
        write(&recent, lock);
        for (prefix, cursor) in prefixes.iter().zip(&mut cursors) {
            let is_reported = matches_any_prefix(&name(lock), &[(*prefix).to_owned()]);
            assert_eq!(is_woken(cursor), is_reported, "{lock} under {prefix:?}");
            assert_eq!(drain(cursor, prefix).1.len(), usize::from(is_reported));
        }
    }
}

#[test]
fn idle_cursor_has_no_gap_after_writes_of_others() {
    let recent = RecentEvents::new(0, 4);
    let mut watcher = watch(&recent, 1, "quiet/");
    let mut subscriber = recent.cursor(1, [Interest::new(InterestKind::Channel, "quiet")]);
    write(&recent, "quiet/a");
    assert!(is_woken(&watcher) && matches!(watcher.read(), FoundEvents::Events(_)));
    for lock in 0..100 {
        write(&recent, &lock.to_string());
    }
    assert!(!is_woken(&watcher) && !is_woken(&subscriber));
    assert_eq!(watcher.position(), recent.next_revision());
    assert!(matches!(subscriber.read(), FoundEvents::Nothing));
    let revision = write(&recent, "quiet/a");
    assert_eq!(drain(&mut watcher, "quiet/"), (None, vec![revision]));
}

#[test]
fn interest_lasts_until_each_addition_is_undone() {
    let recent = RecentEvents::new(0, 4);
    let interest = Interest::new(InterestKind::LocksUnder, "a");
    let mut cursor = watch(&recent, 1, "a");
    cursor.add_interest(interest.clone());
    for expected in [true, false] {
        cursor.remove_interest(&interest);
        write(&recent, "a");
        assert_eq!(is_woken(&cursor), expected);
        drain(&mut cursor, "a");
    }
}

#[test]
fn dropped_cursor_leaves_nothing_in_index() {
    let recent = RecentEvents::new(0, 4);
    drop(watch(&recent, 1, "a"));
    assert!(lock(&recent.buffer).readers.is_empty());
}

#[test]
fn quiet_prefix_keeps_its_events_through_bursts_of_others() {
    type Burst = fn(u64) -> String;
    let scattered = |n: u64| n.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let bursts: [(&str, Burst); 5] = [
        ("quiet/", |_| "noisy/x".to_owned()),
        ("quiet/", |n| format!("job-{n}")),
        ("teams/quiet/", |n| format!("teams/noisy/{:x}/x", n.wrapping_mul(0x9e37_79b9_7f4a_7c15))),
        ("redis/0/quiet:", |n| format!("redis/0/noisy:{n}")),
        ("team-quiet/", |n| format!("team-{}/{n}", n % 7)),
    ];
    for (prefix, burst) in bursts {
        let recent = RecentEvents::new(0, 1_024);
        let mut expected = Vec::new();
        for n in 0..12_000 {
            if n % 3_000 == 0 {
                expected.push(write(&recent, &format!("{prefix}{:x}", scattered(n))));
            }
            write(&recent, &burst(n));
        }
        assert_eq!(drain(&mut watch(&recent, 1, prefix), prefix), (None, expected), "{prefix}");
        assert!(drain(&mut watch(&recent, 1, ""), "").0.is_some());
    }
}

#[test]
fn cursor_returns_every_event_after_its_last_gap() {
    let prefixes = ["", "a", "a/", "a/1", "b/2/", "c/7", "rare/"];
    let mut seed = 1_u64;
    let mut random = |below: u64| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (seed >> 33) % below
    };
    for events_max in [1, 8, 64, 256] {
        let recent = RecentEvents::new(0, events_max);
        let mut written = Vec::new();
        let mut cursors = prefixes.map(|prefix| watch(&recent, 1, prefix));
        for _ in 0..3_000 {
            let lock = match random(100) {
                0 => ["!/", "!a/", "!b/2/", "rare/x"]
                    [usize::try_from(random(4)).expect("the number fits")]
                .to_owned(),
                1..50 => format!("a/{}", random(1_000)),
                50..80 => format!("b/{}/x", random(4)),
                _ => format!("c/{}", random(10)),
            };
            written.push((write(&recent, &lock), name(&lock)));
            if random(20) > 0 {
                continue;
            }
            let at = usize::try_from(random(7)).expect("the number fits");
            if random(2) == 0 {
                cursors[at] = watch(&recent, 1 + random(recent.next_revision()), prefixes[at]);
            }
            let position = cursors[at].position();
            let (gap, found) = drain(&mut cursors[at], prefixes[at]);
            let watched = [prefixes[at].to_owned()];
            let from = gap.unwrap_or(position);
            let wanted = written.iter().filter(|event| event.0 >= from);
            let expected =
                wanted.filter(|event| matches_any_prefix(&event.1, &watched)).map(|event| event.0);
            assert_eq!(found, expected.collect::<Vec<_>>(), "{watched:?} from {from}");
        }
    }
}

#[test]
fn buffer_retains_only_watched_entries_of_large_metadata() {
    let recent = RecentEvents::new(0, 10);
    let watched = Metadata::default().with("oarlock.as", "job-7").expect("the metadata is valid");
    let metadata = watched.with("plan", &"x".repeat(4_000)).expect("the metadata is valid");
    let owner = Owner::new("me").expect("the owner is valid");
    let queued = |metadata| {
        let (name, owner) = (name("a"), owner.clone());
        let kind = EventKind::Queued { name, owner, metadata, queue_length: 1 };
        vec![Event { revision: Revision(1), wall_ms: 0, kind }]
    };

    recent.push(queued(metadata));
    let FoundEvents::Events(found) = recent.read(1) else { panic!("the event is retained") };
    assert_eq!(*found.batch, queued(watched));
}

const MESSAGE_BYTES: usize = 4_096;

fn publish(recent: &RecentEvents) {
    let channel = Payload::new(b"c").expect("the channel is valid");
    let body = Payload::new(&[7; MESSAGE_BYTES - 1]).expect("the message is valid");
    let kind = EventKind::Published(Message { channel, body, database: None });
    recent.push(vec![Event { revision: Revision(recent.next_revision()), wall_ms: 0, kind }]);
}

fn subscribe(recent: &RecentEvents) -> Cursor {
    let mut cursor = recent.cursor_from_now();
    cursor.add_interest(Interest::new(InterestKind::Channel, "c"));
    cursor
}

fn assert_reads_whole_message(cursor: &mut Cursor) {
    let FoundEvents::Events(found) = cursor.read() else { panic!("a message is unread") };
    assert_eq!(trim::message_bytes(&found.batch[0].kind), MESSAGE_BYTES);
}

#[test]
fn message_is_retained_only_until_slowest_subscriber_has_read_it() {
    let recent = RecentEvents::new(0, 16_384);
    let _stalled_watcher = watch(&recent, 1, "quiet/");
    write(&recent, "quiet/unread");
    let (mut fast, mut slow) = (subscribe(&recent), subscribe(&recent));

    // The slow subscriber stays this many messages behind, and so never has read all.
    let lag = 2 * ERASE_AFTER_BYTES / MESSAGE_BYTES;
    for published in 1..=5 * lag {
        publish(&recent);
        assert_reads_whole_message(&mut fast);
        if published > lag {
            assert_reads_whole_message(&mut slow);
        }
    }

    let buffer = lock(&recent.buffer);
    let events = buffer.ring.iter().flat_map(|batch| batch.iter());
    let retained_bytes: usize = events.map(|event| trim::message_bytes(&event.kind)).sum();
    assert!(retained_bytes <= lag * MESSAGE_BYTES + ERASE_AFTER_BYTES, "{retained_bytes}");
}
