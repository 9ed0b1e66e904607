//! Commands on sorted sets, as functions for [`Edit`](super::edit::Edit). Semaphores and shared locks keep their
//! holders in one, each with the end of its time as the score.

#![expect(clippy::unnecessary_wraps, reason = "all functions of the table have one type")]

use std::ops::Range;

use bytes::Bytes;

use super::edit::span;
use crate::redis::arguments::{decimal, float, integer, is, syntax};
use crate::redis::keys::value::Scores;
use crate::redis::reply::{Done, Reply};

/// A member with its score.
type Scored = (Bytes, f64);

fn score(score: f64) -> Reply {
    Reply::Double(decimal(score))
}

fn number(text: &Bytes) -> Result<f64, Reply> {
    float(text).ok_or_else(|| Reply::error("ERR value is not a valid float"))
}

/// All members by score, and those of one score by name.
fn in_order(scores: &Scores) -> Vec<Scored> {
    let mut all: Vec<Scored> =
        scores.iter().map(|(member, score)| (member.clone(), *score)).collect();
    all.sort_by(|(_, one), (_, other)| one.total_cmp(other));
    all
}

/// Options of ZADD.
#[expect(clippy::struct_excessive_bools, reason = "clients may combine them")]
#[derive(Default)]
struct Adding {
    only_new: bool,
    only_known: bool,
    only_greater: bool,
    only_less: bool,
    counts_changed: bool,
    increments: bool,
}

impl Adding {
    /// Takes the options from the front of the arguments.
    fn new(arguments: &[Bytes]) -> Result<(Self, &[Bytes]), Reply> {
        let mut adding = Self::default();
        let mut rest = arguments;
        while let [word, behind @ ..] = rest {
            let options = [
                ("NX", &mut adding.only_new),
                ("XX", &mut adding.only_known),
                ("GT", &mut adding.only_greater),
                ("LT", &mut adding.only_less),
                ("CH", &mut adding.counts_changed),
                ("INCR", &mut adding.increments),
            ];
            let Some((_, option)) = options.into_iter().find(|(known, _)| is(word, known)) else {
                break;
            };
            (*option, rest) = (true, behind);
        }
        let Self { only_new, only_known, only_greater, only_less, increments, .. } = adding;
        if rest.is_empty() || !rest.len().is_multiple_of(2) {
            return Err(syntax());
        }
        if only_new && only_known {
            return Err(Reply::error("ERR XX and NX options at the same time are not compatible"));
        }
        if only_greater && (only_less || only_new) || only_less && only_new {
            return Err(Reply::error(
                "ERR GT, LT, and/or NX options at the same time are not compatible",
            ));
        }
        if increments && rest.len() > 2 {
            return Err(Reply::error("ERR INCR option supports a single increment-element pair"));
        }
        Ok((adding, rest))
    }

    /// The new score of a member; `None` if it stays as it is.
    fn score(&self, before: Option<f64>, given: f64) -> Result<Option<f64>, Reply> {
        let Some(before) = before else { return Ok((!self.only_known).then_some(given)) };
        let new = if self.increments { before + given } else { given };
        if new.is_nan() {
            return Err(Reply::error("ERR resulting score is not a number (NaN)"));
        }
        let is_kept =
            self.only_new || self.only_greater && new <= before || self.only_less && new >= before;
        Ok((!is_kept).then_some(new))
    }
}

pub(crate) fn add(scores: &mut Scores, arguments: &[Bytes]) -> Done {
    let (adding, rest) = Adding::new(arguments)?;
    let parsed = rest.chunks_exact(2).map(|pair| Ok((number(&pair[0])?, &pair[1])));
    let pairs: Vec<(f64, &Bytes)> = parsed.collect::<Result<_, Reply>>()?;
    let mut new = 0;
    let mut changed = 0;
    let mut last = None;
    for (given, member) in pairs {
        let before = scores.get(member).copied();
        last = adding.score(before, given)?;
        if let Some(score) = last {
            scores.insert(member.clone(), score);
            new += usize::from(before.is_none());
            changed += usize::from(before.is_some_and(|before| before.total_cmp(&score).is_ne()));
        }
    }
    Ok(if adding.increments {
        last.map_or(Reply::Nil, score)
    } else {
        Reply::count(new + if adding.counts_changed { changed } else { 0 })
    })
}

pub(crate) fn increment(scores: &mut Scores, arguments: &[Bytes]) -> Done {
    let adding = Adding { increments: true, ..Adding::default() };
    let before = scores.get(&arguments[1]).copied();
    let new = adding.score(before, number(&arguments[0])?)?.unwrap_or_default();
    scores.insert(arguments[1].clone(), new);
    Ok(score(new))
}

pub(crate) fn remove(scores: &mut Scores, arguments: &[Bytes]) -> Done {
    Ok(Reply::count(arguments.iter().filter(|member| scores.remove(*member).is_some()).count()))
}

pub(crate) fn score_of(scores: &mut Scores, arguments: &[Bytes]) -> Done {
    Ok(scores.get(&arguments[0]).map_or(Reply::Nil, |it| score(*it)))
}

pub(crate) fn scores_of(scores: &mut Scores, arguments: &[Bytes]) -> Done {
    let found =
        arguments.iter().map(|member| scores.get(member).map_or(Reply::Nil, |it| score(*it)));
    Ok(Reply::Array(found.collect()))
}

pub(crate) fn length(scores: &mut Scores, _: &[Bytes]) -> Done {
    Ok(Reply::count(scores.len()))
}

fn rank_in(mut all: impl Iterator<Item = Scored>, member: &Bytes) -> Reply {
    all.position(|(other, _)| other == *member).map_or(Reply::Nil, Reply::count)
}

pub(crate) fn rank(scores: &mut Scores, arguments: &[Bytes]) -> Done {
    Ok(rank_in(in_order(scores).into_iter(), &arguments[0]))
}

pub(crate) fn rank_from_top(scores: &mut Scores, arguments: &[Bytes]) -> Done {
    Ok(rank_in(in_order(scores).into_iter().rev(), &arguments[0]))
}

/// A limit of a range of scores, such as `(5` for more or less than 5.
fn bound(text: &Bytes) -> Result<(f64, bool), Reply> {
    let (excludes, number) = match text.as_ref() {
        [b'(', number @ ..] => (true, number),
        number => (false, number),
    };
    let number = float(number).ok_or_else(|| Reply::error("ERR min or max is not a float"))?;
    Ok((number, excludes))
}

/// The places of all scores between two limits.
fn between(all: &[Scored], least: &Bytes, most: &Bytes) -> Result<Range<usize>, Reply> {
    let (least, above) = bound(least)?;
    let (most, below) = bound(most)?;
    let first = all.partition_point(|(_, score)| *score < least || above && *score <= least);
    let end = all.partition_point(|(_, score)| *score < most || !below && *score <= most);
    Ok(first..end.max(first))
}

pub(crate) fn count(scores: &mut Scores, arguments: &[Bytes]) -> Done {
    Ok(Reply::count(between(&in_order(scores), &arguments[0], &arguments[1])?.len()))
}

pub(crate) fn remove_by_score(scores: &mut Scores, arguments: &[Bytes]) -> Done {
    let all = in_order(scores);
    let gone = &all[between(&all, &arguments[0], &arguments[1])?];
    for (member, _) in gone {
        scores.remove(member);
    }
    Ok(Reply::count(gone.len()))
}

pub(crate) fn remove_by_rank(scores: &mut Scores, arguments: &[Bytes]) -> Done {
    let all = in_order(scores);
    let gone = &all[span(all.len(), integer(&arguments[0])?, integer(&arguments[1])?)];
    for (member, _) in gone {
        scores.remove(member);
    }
    Ok(Reply::count(gone.len()))
}

/// How a command names a range, and what it tells of the members in it.
#[derive(Default)]
struct Listing {
    by_score: bool,
    from_top: bool,
    with_scores: bool,
    /// How many members are left out, and how many follow at most; all if that is negative.
    limit: Option<(i64, i64)>,
}

impl Listing {
    fn reply(mut self, scores: &Scores, arguments: &[Bytes]) -> Done {
        let [first, last, options @ ..] = arguments else { return Err(syntax()) };
        let mut options = options.iter();
        let names_all = !self.by_score && !self.from_top;
        while let Some(option) = options.next() {
            if is(option, "WITHSCORES") {
                self.with_scores = true;
            } else if is(option, "LIMIT") {
                let mut next = || integer(options.next().ok_or_else(syntax)?);
                self.limit = Some((next()?, next()?));
            } else if is(option, "BYSCORE") && names_all {
                self.by_score = true;
            } else if is(option, "REV") && names_all {
                self.from_top = true;
            } else {
                return Err(syntax());
            }
        }
        if self.limit.is_some() && !self.by_score {
            return Err(Reply::error(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        let mut all = in_order(scores);
        let places = if self.by_score {
            let limits = if self.from_top { [last, first] } else { [first, last] };
            between(&all, limits[0], limits[1])?
        } else {
            let places = span(all.len(), integer(first)?, integer(last)?);
            let from_end = all.len() - places.end..all.len() - places.start;
            if self.from_top { from_end } else { places }
        };
        let mut found: Vec<Scored> = all.drain(places).collect();
        if self.from_top {
            found.reverse();
        }
        let (skipped, most) = self.limit.unwrap_or((0, -1));
        let skipped = usize::try_from(skipped).unwrap_or(usize::MAX);
        let most = usize::try_from(most).unwrap_or(usize::MAX);
        Ok(members_reply(found.into_iter().skip(skipped).take(most), self.with_scores))
    }
}

fn members_reply(members: impl Iterator<Item = Scored>, with_scores: bool) -> Reply {
    if with_scores {
        Reply::Pairs(members.map(|(member, it)| (Reply::Bulk(member), score(it))).collect())
    } else {
        Reply::Array(members.map(|(member, _)| Reply::Bulk(member)).collect())
    }
}

pub(crate) fn range(scores: &mut Scores, arguments: &[Bytes]) -> Done {
    Listing::default().reply(scores, arguments)
}

pub(crate) fn range_from_top(scores: &mut Scores, arguments: &[Bytes]) -> Done {
    Listing { from_top: true, ..Listing::default() }.reply(scores, arguments)
}

pub(crate) fn range_by_score(scores: &mut Scores, arguments: &[Bytes]) -> Done {
    Listing { by_score: true, ..Listing::default() }.reply(scores, arguments)
}

pub(crate) fn range_by_score_from_top(scores: &mut Scores, arguments: &[Bytes]) -> Done {
    Listing { by_score: true, from_top: true, ..Listing::default() }.reply(scores, arguments)
}

fn pop(scores: &mut Scores, arguments: &[Bytes], all: impl Iterator<Item = Scored>) -> Done {
    let count = arguments.first().map(|count| {
        let count = integer(count).ok().and_then(|count| usize::try_from(count).ok());
        count.ok_or_else(|| Reply::error("ERR value is out of range, must be positive"))
    });
    let gone: Vec<Scored> = all.take(count.clone().unwrap_or(Ok(1))?).collect();
    for (member, _) in &gone {
        scores.remove(member);
    }
    Ok(match (count, gone.as_slice()) {
        // A single member is no list of pairs.
        (None, [(member, it)]) => Reply::Array(vec![Reply::Bulk(member.clone()), score(*it)]),
        _ => members_reply(gone.into_iter(), true),
    })
}

pub(crate) fn pop_least(scores: &mut Scores, arguments: &[Bytes]) -> Done {
    let all = in_order(scores);
    pop(scores, arguments, all.into_iter())
}

pub(crate) fn pop_most(scores: &mut Scores, arguments: &[Bytes]) -> Done {
    let all = in_order(scores);
    pop(scores, arguments, all.into_iter().rev())
}
