//! Commands about the clients of all nodes: `PUBSUB NUMSUB`, `CLIENT LIST` and `CLIENT KILL`, and the count of `PUBLISH`.
//! Some clients take a lock by being the only one who follows its channel, or end a holder that hangs.

use std::str::from_utf8;
use std::time::Duration;

use bytes::Bytes;
use oarlock_service::auth::needs;
use oarlock_service::auth::right::{Scope, Verb};
use oarlock_service::replicator::Replicator;

use crate::redis::arguments::is;
use crate::redis::clients::peer_queries::{COUNT, KILL, LIST, REACH};
use crate::redis::clients::subscribe::{KEYS, look};
use crate::redis::reply::{Done, Reply};
use crate::redis::session::{DEADLINE, Session};

/// How long PUBLISH waits for the counts of other nodes, after the message was sent.
const COUNT_DEADLINE: Duration = Duration::from_millis(250);

/// The reply to such a command, and to the others of PUBSUB; `None` if this is another one.
pub(crate) async fn answer<R: Replicator>(session: &Session<R>, request: &[Bytes]) -> Option<Done> {
    match request {
        [name, arguments @ ..] if is(name, "PUBSUB") => {
            Some(pubsub(session, name, arguments).await)
        }
        [name, word, filters @ ..] if is(name, "CLIENT") && is(word, "LIST") => {
            Some(list(session, filters).await)
        }
        [name, word, filters @ ..]
            if is(name, "CLIENT") && is(word, "KILL") && !filters.is_empty() =>
        {
            Some(kill(session, filters).await)
        }
        _ => None,
    }
}

async fn pubsub<R: Replicator>(session: &Session<R>, name: &[u8], arguments: &[Bytes]) -> Done {
    let service = &session.shared.service;
    let caller = &session.request.caller;
    service.permit_part(caller, needs::ASK, Scope::Prefix(KEYS), format_args!("PUBSUB"))?;
    let [word, channels @ ..] = arguments else {
        return Ok(look(&session.shared.followers, name, arguments));
    };
    if !is(word, "NUMSUB") {
        return Ok(look(&session.shared.followers, name, arguments));
    }
    let mut counts = vec![0; channels.len()];
    for answer in ask(session, COUNT, channels).await? {
        let more = from_utf8(&answer).unwrap_or_default().split_whitespace();
        for (count, more) in counts.iter_mut().zip(more) {
            *count += more.parse::<i64>().unwrap_or_default();
        }
    }
    let pairs =
        channels.iter().cloned().map(Reply::Bulk).zip(counts.into_iter().map(Reply::Integer));
    Ok(Reply::Array(pairs.flat_map(|(channel, count)| [channel, count]).collect()))
}

async fn list<R: Replicator>(session: &Session<R>, filters: &[Bytes]) -> Done {
    session.permit(Verb::Inspect)?;
    session.shared.clients.list(filters)?;
    Ok(Reply::Bulk(ask(session, LIST, filters).await?.concat().into()))
}

async fn kill<R: Replicator>(session: &Session<R>, filters: &[Bytes]) -> Done {
    session.permit(Verb::Force)?;
    session.shared.clients.check(filters)?;
    let mut question = vec![Bytes::from(session.id.to_string())];
    question.extend_from_slice(filters);
    let killed = ask(session, KILL, &question).await?;
    let count = killed.iter().filter_map(|it| from_utf8(it).ok()?.parse::<i64>().ok()).sum();
    Ok(match (filters, count) {
        ([_address], 0) => return Err(Reply::error("ERR No such client")),
        ([_address], _) => Reply::ok(),
        _ => Reply::Integer(count),
    })
}

/// The reply to a command of which this node has counted its own part. The count of PUBLISH leaves out nodes that do not
/// answer: an error would make its client send the message again.
pub(crate) async fn counted<R: Replicator>(
    session: &Session<R>,
    request: &[Bytes],
    reply: Reply,
) -> Reply {
    let ([name, channel, _], Reply::Integer(own)) = (request, &reply) else { return reply };
    if !is(name, "PUBLISH") {
        return reply;
    }
    let question = [REACH.to_vec(), channel.to_vec()];
    let others = session.shared.service.ask_other_nodes(&question, COUNT_DEADLINE).await;
    let counts =
        others.into_iter().flatten().filter_map(|it| from_utf8(&it).ok()?.parse::<i64>().ok());
    Reply::Integer(own + counts.sum::<i64>())
}

async fn ask<R: Replicator>(
    session: &Session<R>,
    word: &[u8],
    arguments: &[Bytes],
) -> Result<Vec<Vec<u8>>, Reply> {
    let words = std::iter::once(word).chain(arguments.iter().map(Bytes::as_ref));
    let question: Vec<Vec<u8>> = words.map(<[u8]>::to_vec).collect();
    Ok(session.shared.service.ask_all_nodes(&question, DEADLINE).await?)
}
