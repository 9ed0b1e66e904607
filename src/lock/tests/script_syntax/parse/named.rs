//! Parses the commands for named holders, take-overs, edits and ticks.

use oarlock_core::command::{Acquire, EncodingChoice, JobStart, LeaseLifetime, Operation, Txn};
use oarlock_core::ids::{AccountId, HolderName, LeaseId, Reason, RequestId, Token};
use oarlock_core::named::{
    AsHolder, Edit, EditTarget, HolderId, LeaseKind, NewEnd, NewHolderTtl, ReceivingHolder,
    ReleaseHolder, RenewHolder, TakeOver,
};
use oarlock_core::time::{HolderTtl, MaxHold, Period};

use super::{Words, duration_ms, hand_over, name, number, transact, with_options};

/// Parses a command that the parent module does not handle.
///
/// `persist db:1 as=run` requests a persistent lease, `inside db:2 as=run` a command-scoped lease,
/// and `inherit db:3 as=run in=2` a command-scoped lease under an inherited name. `with db:4` and
/// `once db:5 period=10s at=12s` have no named holder. All five accept the options of `as`.
pub(super) fn operation(words: &mut Words) -> Operation {
    match words.plain(0) {
        "persist" | "inside" | "inherit" | "with" => extended_acquire(words).into(),
        "once" => {
            let mut ms = |name| duration_ms(words.take(name).expect("a period and a start"));
            let start = JobStart {
                period: Period::new(ms("period")).expect("the period is valid"),
                wall_ms: ms("at"),
            };
            let mut acquire = with_options(words);
            acquire.extras_mut().job_start = Some(start);
            acquire.into()
        }
        "hand-over-to" => {
            let ttl = holder_ttl(words.take("ttl").unwrap_or("10s"));
            let mut hand_over = hand_over(words);
            hand_over.lifetime = LeaseLifetime::Forever;
            hand_over.holder = Some(Box::new(ReceivingHolder { id: holder(words), ttl }));
            hand_over.into()
        }
        "bind" => Txn { holder: Some(Box::new(holder(words))), ..transact(words) }.into(),
        "renew-holder" => Operation::from(RenewHolder {
            holder: holder(words),
            ttl: holder_ttl(words.take("ttl").unwrap_or("keep")),
            lock: words.take("lock").map(name),
            request_id: request_id(words),
        }),
        "release-holder" => {
            let request_id = request_id(words);
            Operation::from(ReleaseHolder {
                holder: holder(words),
                lock: words.take("lock").map(name),
                only_abandoned: words.take("abandoned").is_some() && request_id.is_some(),
                request_id,
            })
        }
        "edit" => Operation::Edit(Box::new(edit(words))),
        other => panic!("unknown command {other}: {}", words.line),
    }
}

fn request_id(words: &mut Words) -> Option<RequestId> {
    words.take("request").map(|id| RequestId(number(id)))
}

/// Parses a holder id: `run` without access control, or `7/run` for identity 7.
pub(crate) fn holder_id(text: &str) -> HolderId {
    let (identity, name) = match text.split_once('/') {
        Some((identity, name)) => (Some(AccountId(number(identity))), name),
        None => (None, text),
    };
    HolderId { identity, name: HolderName::new(name).expect("the name is valid") }
}

fn holder(words: &mut Words) -> HolderId {
    holder_id(words.take("as").expect("the request has a holder"))
}

/// Parses a holder TTL. `5s` and `none` set the TTL of the entire holder, while `5s+` and `exempt`
/// apply to the requested locks.
fn holder_ttl(text: &str) -> NewHolderTtl {
    let ttl = |text| HolderTtl::new(duration_ms(text)).expect("the TTL is valid");
    match (text, text.strip_suffix('+')) {
        ("keep", _) => NewHolderTtl::Keep,
        ("none", _) => NewHolderTtl::Never,
        ("default", _) => NewHolderTtl::Default,
        ("exempt", _) => NewHolderTtl::Exempt,
        (_, Some(least)) => NewHolderTtl::AtLeast(ttl(least)),
        (_, None) => NewHolderTtl::Ms(ttl(text)),
    }
}

fn reason(text: &str) -> Reason {
    Reason::new(text).expect("the reason is valid")
}

/// Parses an extended acquire, with the options `held=yes background=yes take-over=why now=yes
/// count=2`.
fn extended_acquire(words: &mut Words) -> Acquire {
    let kind = match words.plain(0) {
        "persist" => Some(LeaseKind::Persistent {
            ttl: holder_ttl(words.take("ttl").unwrap_or("10s")),
            is_background: words.take("background").is_some(),
        }),
        "inside" => Some(LeaseKind::CommandScoped),
        "inherit" => {
            let ids = words.take("in").into_iter().flat_map(|ids| ids.split(','));
            Some(LeaseKind::Inherited { enclosing: ids.map(|id| LeaseId(number(id))).collect() })
        }
        _ => None,
    };
    let mut acquire = with_options(words);
    if matches!(kind, Some(LeaseKind::Persistent { .. })) {
        acquire.lifetime = LeaseLifetime::Forever;
    }
    let only_if_held = words.take("held").is_some();
    let reopens_immediately = words.take("now").is_some();

    let extras = acquire.extras_mut();
    extras.any_count = words.take("count").map(number);
    extras.holder = kind.map(|kind| AsHolder { id: holder(words), kind, only_if_held });
    extras.take_over =
        words.take("take-over").map(|text| TakeOver { reason: reason(text), reopens_immediately });

    // A bare `with` stands for a stored command that is not in its oldest encoding.
    if extras.holder.is_none() && extras.take_over.is_none() && extras.any_count.is_none() {
        extras.encoding = EncodingChoice::Extended;
    }
    acquire
}

/// Parses `edit 1 for=1h reason=why` for a lease, or `edit freeze:prod/ token=1 for=none` for a
/// freeze.
fn edit(words: &mut Words) -> Edit {
    Edit {
        target: match words.take("token") {
            Some(token) => {
                EditTarget::Freeze { name: name(words.plain(1)), token: Token(number(token)) }
            }
            None => EditTarget::Lease(LeaseId(number(words.plain(1)))),
        },
        end: match words.take("for") {
            None => NewEnd::Keep,
            Some("none") => NewEnd::Never,
            Some(time) => NewEnd::After(MaxHold::new(duration_ms(time)).expect("a valid hold")),
        },
        reason: words.take("reason").map(reason),
    }
}
