//! Parses script lines into commands and limits. A malformed line panics, because a script is part
//! of the test.

use std::collections::BTreeMap;

use oarlock_core::acquire_options::{AcquireOptions, FreezeBypass};
use oarlock_core::command::{
    Account, Acquire, Claim, Claims, Command, ForceTarget, HandOver, LeaseLifetime, Message, Mode,
    Mutation, NewTtl, OpenSession, Operation, Precondition, Put, RecordPrecondition, Txn, TxnOp,
};
use oarlock_core::ids::{
    AccountId, LeaseId, LockName, Metadata, Owner, Payload, Permits, Pipeline, Reason, RecordKey,
    RecordValue, RequestId, Revision, SessionId, Token, Value, WaiterId,
};
use oarlock_core::limits::{GRACE_MS_DEFAULT, Limits};
use oarlock_core::time::{Grace, LeaseTime, LockDelay, MaxHold, MinHold, PayloadTtl, Ttl, Wait};

mod failure;
mod named;

pub(crate) use named::holder_id;

/// The words of one line: positional arguments, and options of the form `name=value`.
pub(crate) struct Words<'a> {
    pub(crate) plain: Vec<&'a str>,
    named: BTreeMap<&'a str, &'a str>,
    line: &'a str,
}

impl<'a> Words<'a> {
    pub(crate) fn new(line: &'a str) -> Self {
        let mut words = Self { plain: Vec::new(), named: BTreeMap::new(), line };
        for word in line.split_whitespace() {
            match word.split_once('=') {
                Some((name, value)) => {
                    assert!(words.named.insert(name, value).is_none(), "{name} twice: {line}");
                }
                None => words.plain.push(word),
            }
        }
        words
    }

    pub(crate) fn plain(&self, index: usize) -> &'a str {
        self.plain.get(index).unwrap_or_else(|| panic!("a word is missing: {}", self.line))
    }

    pub(crate) fn take(&mut self, name: &str) -> Option<&'a str> {
        self.named.remove(name)
    }

    pub(crate) fn done(self) {
        let unknown: Vec<&str> = self.named.into_keys().collect();
        assert!(unknown.is_empty(), "unknown {unknown:?}: {}", self.line);
    }
}

pub(crate) fn number<T: std::str::FromStr>(text: &str) -> T {
    text.parse().unwrap_or_else(|_| panic!("not a number: {text}"))
}

/// Parses a duration such as `300ms`, `5s`, `2m` or `1h`.
fn duration_ms(text: &str) -> u64 {
    let split = text.find(|c: char| !c.is_ascii_digit());
    let (digits, unit) = text.split_at(split.unwrap_or_else(|| panic!("no unit: {text}")));
    let factor = match unit {
        "ms" => 1,
        "s" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        _ => panic!("unknown unit: {text}"),
    };
    number::<u64>(digits) * factor
}

/// Parses a lock name. `freeze:prod/` is the internal lock that stores the freezes of `prod/`.
pub(crate) fn name(text: &str) -> LockName {
    let new = |text| LockName::new(text).expect("the lock name is valid");
    text.strip_prefix("freeze:").map_or_else(|| new(text), |covered| new(covered).of_freeze())
}

pub(crate) fn pipeline(text: &str) -> Pipeline {
    Pipeline::new(text).expect("the pipeline is valid")
}

fn owner(text: &str) -> Owner {
    Owner::new(text).expect("the owner is valid")
}

fn metadata(text: Option<&str>) -> Metadata {
    let pairs = text.into_iter().flat_map(|text| text.split(','));
    let map: BTreeMap<String, String> = pairs
        .map(|pair| pair.split_once(':').expect("the pair is key:value"))
        .map(|(key, value)| (key.to_string(), value.to_string()))
        .collect();
    Metadata::try_from(map).expect("the metadata is valid")
}

/// Parses a command line without its leading `@`, such as `1000 acquire db id=1`.
pub(crate) fn command(line: &str) -> (LeaseTime, Command) {
    let (at, rest) = line.split_once(' ').unwrap_or_else(|| panic!("no command: {line}"));
    let mut words = Words::new(rest);
    let lease_id = |words: &Words| LeaseId(number(words.plain(1)));
    let session_id = |words: &Words| SessionId(number(words.plain(1)));
    let operation = match words.plain(0) {
        "advance" => Operation::Advance,
        "acquire" => Operation::Acquire(acquire(&mut words)),
        "attach" => Operation::Attach { lease_id: lease_id(&words) },
        "detach" => Operation::Detach { lease_id: lease_id(&words) },
        "detach-closed" => Operation::DetachClosed { lease_id: lease_id(&words) },
        "detach-all" => Operation::DetachAll,
        "start-tokens" => Operation::StartTokens,
        "keep-on-loss" => Operation::KeepOnLoss { lease_id: lease_id(&words) },
        "renew" => Operation::Renew { lease_id: lease_id(&words) },
        "release" => Operation::Release { lease_id: lease_id(&words) },
        "fail" => failure::report(&mut words).into(),
        "release-kept" => failure::release_kept(&mut words).into(),
        "force" => Operation::ForceRelease {
            name: name(words.plain(1)),
            target: match (words.take("token"), words.take("waiter")) {
                (Some(token), _) => ForceTarget::Token(Token(number(token))),
                (None, Some(lease)) => ForceTarget::Waiter(WaiterId::of(LeaseId(number(lease)))),
                (None, None) => ForceTarget::All,
            },
            reason: Reason::new(words.take("reason").unwrap_or("because")).expect("a valid reason"),
            // Scripts default to no lock-delay, because most of them test something else.
            // `delay=remaining` selects the server's default.
            lock_delay: match words.take("delay") {
                Some("remaining") => None,
                delay => Some(lock_delay(delay)),
            },
        },
        "set" => Operation::SetValue {
            name: name(words.plain(1)),
            lease_id: LeaseId(number(words.plain(2))),
            value: words.take("value").map(|text| Value::new(text).expect("the value is valid")),
        },
        "many" => Operation::Acquire(many(&mut words)),
        "as" => Operation::Acquire(with_options(&mut words)),
        "hand-over" => Operation::HandOver(hand_over(&mut words)),
        "put" => Operation::PutRecord {
            key: RecordKey::new(words.plain(1)).expect("the key is valid"),
            value: words.take("value").map(record_value),
            precondition: match words.take("expect") {
                None => RecordPrecondition::Anything,
                Some("absent") => RecordPrecondition::Absent,
                Some(revision) => RecordPrecondition::At(Revision(number(revision))),
            },
        },
        "transact" => Operation::Transact(transact(&mut words)),
        "unset" => Operation::DeleteValue { name: name(words.plain(1)) },
        "open" => Operation::OpenSession(open(&mut words)),
        "renew-session" => Operation::RenewSession { session_id: session_id(&words) },
        "close" => Operation::CloseSession { session_id: session_id(&words) },
        _ => named::operation(&mut words),
    };
    let mut command = Command::from(operation);
    if let Some(text) = words.take("account") {
        command = command.charged_to(account(text));
    }
    words.done();
    (timestamp(at), command)
}

/// Parses a lease time in milliseconds, such as `1000`, or with microseconds, such as `1000.025`.
fn timestamp(text: &str) -> LeaseTime {
    let (ms, us) = text.split_once('.').unwrap_or((text, "000"));
    assert_eq!(us.len(), 3, "a fraction has three digits: {text}");
    LeaseTime(number::<u64>(ms) * 1_000 + number::<u64>(us))
}

/// Parses an account. `7:2:-` is account 7, with a quota of 2 leases and unlimited sessions.
fn account(text: &str) -> Account {
    let parts: Vec<&str> = text.split(':').collect();
    let quota = |part: &str| (part != "-").then(|| number(part));
    let [id, leases, sessions] = parts[..] else { panic!("not an account: {text}") };
    let id = AccountId(number(id));
    Account { id, leases_max: quota(leases), sessions_max: quota(sessions) }
}

fn record_value(text: &str) -> RecordValue {
    RecordValue::new(text.as_bytes()).expect("the record is valid")
}

fn acquire(words: &mut Words) -> Acquire {
    let id = words.take("id").expect("an acquire has an id");
    let name = name(words.plain(1));
    acquire_of(words, "acquire", id, &name)
}

fn acquire_of(words: &mut Words, what: &str, id: &str, name: &LockName) -> Acquire {
    let session = words.take("session");
    let lifetime = match (session, words.take("ttl")) {
        (Some(session), None) => LeaseLifetime::Session(SessionId(number(session))),
        (None, Some("none")) => LeaseLifetime::Forever,
        (None, ttl) => {
            let ttl_ms = duration_ms(ttl.unwrap_or("10s"));
            LeaseLifetime::Ttl(Ttl::new(ttl_ms).expect("the TTL is valid"))
        }
        (Some(_), Some(_)) => panic!("a session's lease has no TTL: {what}"),
    };
    Acquire {
        claims: Claims::One(Claim {
            lease_id: LeaseId(number(id)),
            name: name.clone(),
            mode: mode(words.take("mode")),
            lock_delay: lock_delay(words.take("delay")),
        }),
        owner: owner(words.take("owner").unwrap_or(&format!("client-{id}"))),
        lifetime,
        wait: Wait::new(words.take("wait").map_or(0, duration_ms)).expect("the wait is valid"),
        grace: Grace::new(words.take("grace").map_or(GRACE_MS_DEFAULT, duration_ms))
            .expect("the grace is valid"),
        request_id: words.take("request").map(|id| RequestId(number(id))),
        metadata: metadata(words.take("metadata")),
        extras: None,
    }
}

/// Parses `many a:1 b:2:shared …`. Each argument is `lock:lease_id[:mode[:lock_delay]]`, and the
/// options are those of `acquire`.
fn many(words: &mut Words) -> Acquire {
    let mut claims = Vec::new();
    let delay = lock_delay(words.take("delay"));
    for word in words.plain.iter().skip(1) {
        let covered = word.strip_prefix("freeze:");
        let is_freeze = covered.is_some();
        let mut parts = covered.unwrap_or(word).split(':');
        let mut part = || parts.next();
        claims.push(Claim {
            name: {
                let name = name(part().expect("the step has a name"));
                if is_freeze { name.of_freeze() } else { name }
            },
            lease_id: LeaseId(number(part().expect("the step has an ID"))),
            mode: mode(part().or(is_freeze.then_some("shared"))),
            lock_delay: part().map_or(delay, |own| lock_delay(Some(own))),
        });
    }
    let one = acquire_of(words, "many", &{ claims[0].lease_id.0 }.to_string(), &claims[0].name);
    Acquire { claims: Claims::List(claims), ..one }
}

/// Parses the locks of `many`, and the options.
fn with_options(words: &mut Words) -> Acquire {
    let options = options(words);
    many(words).with_options(options)
}

/// Parses the acquire options: `build=7 pipeline=main priority=3 any=yes max=1h min=1m under=4
/// override=why except=a,b/`.
fn options(words: &mut Words) -> AcquireOptions {
    let under = words.take("under").map(|id| FreezeBypass::Under(LeaseId(number(id))));
    let all = words
        .take("override")
        .map(|why| FreezeBypass::All(Reason::new(why).expect("the reason is valid")));
    let except = words.take("except").into_iter().flat_map(|all| all.split(','));
    AcquireOptions {
        max_hold: words
            .take("max")
            .map(|text| MaxHold::new(duration_ms(text)).expect("the hold is valid")),
        min_hold: words
            .take("min")
            .map(|text| MinHold::new(duration_ms(text)).expect("the hold is valid")),
        build: words.take("build").map(number),
        pipeline: words.take("pipeline").map(pipeline),
        priority: words
            .take("priority")
            .map_or(0, number::<u8>)
            .try_into()
            .expect("the priority is valid"),
        is_any: words.take("any").is_some(),
        bypass: under.or(all).map(Box::new),
        except: except.map(name).collect(),
        covers_below: words.take("below").is_some(),
        keeps_on_loss: false,
        earlier_wait_ms: 0,
    }
}

fn hand_over(words: &mut Words) -> HandOver {
    let lease_id = LeaseId(number(words.plain(1)));
    let id = words.take("id").expect("a new lease id");
    let one = acquire_of(words, "hand-over", id, &name("unused"));
    HandOver {
        lease_id,
        new_lease_id: LeaseId(number(id)),
        owner: one.owner,
        lifetime: one.lifetime,
        request_id: one.request_id,
        metadata: one.metadata,
        holder: None,
    }
}

/// Parses `transact db:free:put/1/x/10s cache:any:release publish=channel/text`. Each argument is
/// `lock:precondition:mutation`. `database=2` applies to all messages.
fn transact(words: &mut Words) -> Txn {
    let ops = words.plain.iter().skip(1).map(|word| step(word)).collect();
    let database = words.take("database").map(|text| text.parse().expect("a database number"));
    let messages = words.take("publish").into_iter().flat_map(|all| all.split(','));
    let message = |text: &str| {
        let (channel, text) = text.split_once('/').expect("the text is channel/text");
        Message { channel: payload(channel), body: payload(text), database }
    };
    Txn { ops, messages: messages.map(message).collect(), holder: None }
}

fn payload(text: &str) -> Payload {
    Payload::new(text.as_bytes()).expect("the payload is valid")
}

fn step(word: &str) -> TxnOp {
    let parts: Vec<&str> = word.split(':').collect();
    let [lock, precondition, mutation] = parts[..] else { panic!("not a step: {word}") };
    let precondition = match precondition.split('/').collect::<Vec<&str>>()[..] {
        ["any"] => Precondition::Anything,
        ["free"] => Precondition::Free,
        ["held"] => Precondition::Held,
        ["is", text] => Precondition::Is(payload(text)),
        ["not", text] => Precondition::IsNot(payload(text)),
        ["seen", token, version] => {
            Precondition::Seen { token: Token(number(token)), version: number(version) }
        }
        ["other"] => Precondition::Other,
        _ => panic!("unknown expectation: {word}"),
    };
    let mutation = match mutation.split('/').collect::<Vec<&str>>()[..] {
        ["nothing"] => Mutation::Nothing,
        ["put", id, text, ttl] => put(id, &format!("client-{id}"), text, ttl),
        ["put", id, text, ttl, owner] => put(id, owner, text, ttl),
        ["write", ttl] => Mutation::Write { payload: None, ttl: new_ttl(ttl) },
        ["write", text, ttl] => Mutation::Write { payload: Some(payload(text)), ttl: new_ttl(ttl) },
        ["release"] => Mutation::Release,
        _ => panic!("unknown change: {word}"),
    };
    TxnOp { name: name(lock), precondition, mutation }
}

fn put(id: &str, of: &str, text: &str, ttl: &str) -> Mutation {
    let (lease_id, payload) = (LeaseId(number(id)), payload(text));
    Mutation::Put(Put { lease_id, owner: owner(of), payload, ttl: new_ttl(ttl) })
}

fn new_ttl(text: &str) -> NewTtl {
    match text {
        "keep" => NewTtl::Keep,
        "never" => NewTtl::Never,
        ttl => NewTtl::Ms(PayloadTtl::new(duration_ms(ttl)).expect("the TTL is valid")),
    }
}

fn mode(text: Option<&str>) -> Mode {
    match text {
        None | Some("exclusive") => Mode::Exclusive,
        Some("shared") => Mode::Shared,
        Some(of) => {
            let (count, limit) = of.split_once('/').unwrap_or_else(|| panic!("mode {of}"));
            Mode::Permits(Permits::new(number(count), number(limit)).expect("the count is valid"))
        }
    }
}

fn lock_delay(text: Option<&str>) -> LockDelay {
    LockDelay::new(text.map_or(0, duration_ms)).expect("the lock-delay is valid")
}

fn open(words: &mut Words) -> OpenSession {
    let id = words.take("id").expect("a session has an id");
    OpenSession {
        session_id: SessionId(number(id)),
        owner: owner(words.take("owner").unwrap_or(&format!("client-{id}"))),
        ttl: Ttl::new(duration_ms(words.take("ttl").unwrap_or("10s"))).expect("the TTL is valid"),
        request_id: words.take("request").map(|id| RequestId(number(id))),
        metadata: metadata(words.take("metadata")),
    }
}

/// Parses `limits queue_length_max=2 …`. Limits that are not listed keep their production values.
pub(crate) fn limits(line: &str) -> Limits {
    let mut words = Words::new(line);
    let mut limits = Limits::default();
    let mut set = |name: &str, bound: &mut usize| {
        if let Some(value) = words.take(name) {
            *bound = number(value);
        }
    };
    set("queue_length_max", &mut limits.queue_length_max);
    set("holders_max", &mut limits.holders_max);
    set("leases_max", &mut limits.leases_max);
    set("sessions_max", &mut limits.sessions_max);
    set("leases_per_session_max", &mut limits.leases_per_session_max);
    set("expiries_per_advance_max", &mut limits.expiries_per_advance_max);
    set("expiries_per_command_max", &mut limits.expiries_per_command_max);
    set("grants_per_advance_max", &mut limits.grants_per_advance_max);
    set("grants_per_command_max", &mut limits.grants_per_command_max);
    set("freezes_max", &mut limits.freezes_max);
    set("builds_max", &mut limits.builds_max);
    set("builds_waiting_max", &mut limits.builds_waiting_max);
    set("thawed_per_advance_max", &mut limits.thawed_per_advance_max);
    set("ends_per_grant", &mut limits.ends_per_grant);
    set("forced_per_command_max", &mut limits.forced_per_command_max);
    set("detached_per_command_max", &mut limits.detached_per_command_max);
    set("deadlock_walk_max", &mut limits.deadlock_search_max);
    set("values_max", &mut limits.values_max);
    set("payloads_bytes_max", &mut limits.total_payload_bytes_max);
    set("records_max", &mut limits.records_max);
    set("history_max", &mut limits.history_max);
    set("history_bytes_max", &mut limits.history_bytes_max);
    set("archived_bytes_max", &mut limits.archived_bytes_max);
    set("detailed_locks_max", &mut limits.detailed_locks_max);
    set("archived_per_lock_max", &mut limits.archived_per_lock_max);
    set("waits_bytes_max", &mut limits.waits_bytes_max);
    set("waits_per_lock_max", &mut limits.waits_per_lock_max);
    set("answers_max", &mut limits.request_ids_max);
    set("answers_max_below_level_7", &mut limits.request_ids_max_below_level_7);
    set("recent_ends_max", &mut limits.tombstones_without_request_id_max);
    set("answers_per_chunk", &mut limits.tombstones_per_chunk);
    set("chunks_forgotten_per_advance_max", &mut limits.chunks_evicted_per_advance_max);
    for (name, bound) in [
        ("token_max", &mut limits.token_max),
        ("build_kept_ms", &mut limits.build_retention_ms),
        ("answer_kept_ms", &mut limits.tombstone_retention_ms),
    ] {
        if let Some(value) = words.take(name) {
            *bound = number(value);
        }
    }
    words.done();
    limits
}
