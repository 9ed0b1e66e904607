//! Error replies for what the service and the core refuse. Clients decide by the first word whether they
//! repeat a command.

use bytes::Bytes;
use oarlock_core::outcome::{Outcome, Rejection};
use oarlock_service::error::ServiceError;
use oarlock_service::labels;

use super::arguments::{is, wrong_count};
use super::reply::Reply;

/// The codes with which errors begin.
const CODES: [&str; 10] = [
    "ERR",
    "LOADING",
    "NOAUTH",
    "WRONGPASS",
    "NOPERM",
    "NOSCRIPT",
    "WRONGTYPE",
    "OOM",
    "NOPROTO",
    "EXECABORT",
];

/// The code of an error, for metrics; `none` for any other reply, and `other` for errors that a script
/// made up.
pub(super) fn code(reply: &Reply) -> &'static str {
    let Reply::Error(text) = reply else { return "none" };
    let code = text.split(' ').next().unwrap_or_default();
    CODES.into_iter().find(|known| *known == code).unwrap_or("other")
}

/// Common clients repeat a command after `LOADING`, and no command after `ERR`. So `LOADING` says that
/// nothing was done.
impl From<ServiceError> for Reply {
    fn from(error: ServiceError) -> Self {
        Self::Error(match error {
            ServiceError::NoLeader
            | ServiceError::NotLeader(_)
            | ServiceError::Overloaded(_)
            | ServiceError::ShuttingDown => format!("LOADING {error}"),
            ServiceError::Unknown(_) | ServiceError::Leaving | ServiceError::Revoked => {
                format!("ERR {error}")
            }
            ServiceError::OverQuota { .. } | ServiceError::NotUpgraded => format!("ERR {error}"),
            ServiceError::Unauthenticated(_) => return unauthenticated(),
            ServiceError::Forbidden(why) => format!("NOPERM {why}"),
        })
    }
}

pub(super) fn unauthenticated() -> Reply {
    Reply::error("NOAUTH Authentication required.")
}

/// A command that the core refused for another reason than the state of its keys.
pub(super) fn rejected(rejection: &Rejection) -> Reply {
    Reply::Error(match rejection {
        Rejection::PayloadsFull { limit } => {
            format!("OOM the values of all locks together have at most {limit} bytes")
        }
        Rejection::LeasesFull { limit } => format!("OOM the cluster has at most {limit} locks"),
        Rejection::TransactInvalid => {
            "ERR a command or script uses at most 256 keys and 1 MiB of values".to_owned()
        }
        other => format!("ERR refused: {}", labels::rejection(other)),
    })
}

/// The error reply to a write that the core rejected.
pub(super) fn refused(outcome: &Outcome) -> Reply {
    match outcome {
        Outcome::Rejected(rejection) => rejected(rejection),
        _ => Reply::error("ERR the outcome is unknown: the answer is of another kind"),
    }
}

/// The error for a word behind CLIENT or another such command: it is unknown, or lacks arguments.
pub(super) fn subcommand(command: &str, known: &[&str], word: &[u8]) -> Reply {
    if let Some(known) = known.iter().find(|known| word.eq_ignore_ascii_case(known.as_bytes())) {
        return wrong_count(format!("{command}|{known}").as_bytes());
    }
    let word = String::from_utf8_lossy(word);
    Reply::Error(format!("ERR unknown subcommand '{word}'. Try {command} HELP."))
}

/// What does the job of a command with which operators look after Redis.
fn done_by(request: &[Bytes]) -> Option<&'static str> {
    let name = request.first()?;
    Some(match name {
        name if is(name, "MONITOR") => "`oarlock watch redis/` shows what happens to keys",
        name if is(name, "ACL") => "`oarlock tokens create` gives rights over keys",
        name if is(name, "CLUSTER") => "`oarlock status` shows the nodes",
        _ => return None,
    })
}

/// The error for a command that this server does not know, in the words on which clients fall back.
pub(super) fn unknown(request: &[Bytes]) -> Reply {
    const SHOWN_MAX: usize = 128;
    if let Some(instead) = done_by(request) {
        let name = String::from_utf8_lossy(&request[0]).to_uppercase();
        return Reply::Error(format!("ERR unknown command '{name}': {instead}"));
    }
    let shown = |text: &[u8], room: usize| {
        String::from_utf8_lossy(text.get(..room).unwrap_or(text)).into_owned()
    };
    let mut arguments = String::new();
    for argument in request.iter().skip(1) {
        let Some(room) = SHOWN_MAX.checked_sub(arguments.len()).filter(|room| *room > 0) else {
            break;
        };
        arguments = format!("{arguments}'{}' ", shown(argument, room));
    }
    let command = request.first().map(|name| shown(name, SHOWN_MAX)).unwrap_or_default();
    Reply::Error(format!("ERR unknown command '{command}', with args beginning with: {arguments}"))
}
