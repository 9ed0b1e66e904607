//! The script lines of named holders, take-overs and edits.

use oarlock_core::command::{AcquireAs, Command, LeaseTerm};
use oarlock_core::ids::{AccountId, HolderName, LeaseId, Reason, Token};
use oarlock_core::named::{
    AcquireWith, AsHolder, Edit, EditTarget, HandOverTo, HolderId, LeaseKind, NewEnd, NewHolderTtl,
    ReleaseHolder, RenewHolder, TakeOver, TransactAs,
};
use oarlock_core::time::{HolderTtl, MaxHold};

use super::{Words, duration_ms, hand_over, many, name, number, terms, transact};

/// `keep db:1 as=run …`, `inside db:2 as=run …` and `with db:3 …` read as `as` does. The last one has no holder.
pub(super) fn command(words: &mut Words) -> Command {
    match words.plain(0) {
        "keep" | "inside" | "with" => Command::AcquireWith(Box::new(acquire_with(words))),
        "hand-over-to" => {
            let ttl = holder_ttl(words.take("ttl").unwrap_or("10s"));
            let mut hand_over = hand_over(words);
            hand_over.term = LeaseTerm::Forever;
            Command::HandOverTo(Box::new(HandOverTo { hand_over, holder: holder(words), ttl }))
        }
        "bind" => Command::TransactAs(Box::new(TransactAs {
            transact: transact(words),
            holder: holder(words),
        })),
        "renew-holder" => Command::RenewHolder(Box::new(RenewHolder {
            holder: holder(words),
            ttl: holder_ttl(words.take("ttl").unwrap_or("keep")),
            lock: words.take("lock").map(name),
        })),
        "release-holder" => Command::ReleaseHolder(Box::new(ReleaseHolder {
            holder: holder(words),
            lock: words.take("lock").map(name),
        })),
        "edit" => Command::Edit(Box::new(edit(words))),
        other => panic!("unknown command {other}: {}", words.line),
    }
}

/// `run` without access control, `7/run` for identity 7.
pub(crate) fn holder_id(text: &str) -> HolderId {
    let (identity, name) = match text.split_once('/') {
        Some((identity, name)) => (Some(AccountId(number(identity))), name),
        None => (None, text),
    };
    HolderId { identity, name: HolderName::new(name).expect("a valid name") }
}

fn holder(words: &mut Words) -> HolderId {
    holder_id(words.take("as").expect("a holder"))
}

fn holder_ttl(text: &str) -> NewHolderTtl {
    match text {
        "keep" => NewHolderTtl::Keep,
        "none" => NewHolderTtl::Never,
        ttl => NewHolderTtl::Ms(HolderTtl::new(duration_ms(ttl)).expect("a valid TTL")),
    }
}

fn reason(text: &str) -> Reason {
    Reason::new(text).expect("a reason")
}

/// Also reads `held=yes background=yes take-over=why now=yes count=2`.
fn acquire_with(words: &mut Words) -> AcquireWith {
    let kind = match words.plain(0) {
        "keep" => Some(LeaseKind::Kept {
            ttl: holder_ttl(words.take("ttl").unwrap_or("10s")),
            is_background: words.take("background").is_some(),
        }),
        "inside" => Some(LeaseKind::Inside),
        _ => None,
    };
    let mut asked = AcquireAs { terms: terms(words), request: many(words) };
    if matches!(kind, Some(LeaseKind::Kept { .. })) {
        asked.request.term = LeaseTerm::Forever;
    }
    let only_if_held = words.take("held").is_some();
    let is_now = words.take("now").is_some();
    AcquireWith {
        asked,
        any_count: words.take("count").map(number),
        holder: kind.map(|kind| AsHolder { id: holder(words), kind, only_if_held }),
        take_over: words.take("take-over").map(|why| TakeOver { reason: reason(why), is_now }),
    }
}

/// `edit 1 for=1h reason=why` for a lease, `edit freeze:prod/ token=1 for=none` for a freeze.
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
            Some(time) => NewEnd::After(MaxHold::new(duration_ms(time)).expect("a maximum")),
        },
        reason: words.take("reason").map(reason),
    }
}
