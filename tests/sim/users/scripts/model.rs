//! A model of a few Redis keys, and the commands that it knows. Every TTL outlasts a run.

use std::collections::BTreeMap;

use crate::random::Random;
use crate::users::recipes::{COMPARE_AND_DELETE, COMPARE_AND_EXPIRE};

/// The name of a command, and its arguments.
pub(super) type Command = Vec<String>;

const TTL_MS: &str = "36000000";

/// `PTTL` itself would depend on the time.
const HAS_TTL: &str = "return math.min(redis.call('pttl', KEYS[1]), 1)";

/// A string above 16 KiB is stored in parts.
const LARGE_BYTES: usize = 70_000;

/// In each template, `$a` and `$b` are strings, `$n` is a counter, `$h` a hash and `$l` a list.
const TEMPLATES: &[&[&str]] = &[
    &["GET", "$a"],
    &["GET", "$a"],
    &["MGET", "$a", "$b"],
    &["EXISTS", "$a"],
    &["EVAL", HAS_TTL, "1", "$a"],
    &["SET", "$a", "$value"],
    &["SET", "$a", "$value", "PX", TTL_MS],
    &["SET", "$a", "$value", "NX", "PX", TTL_MS],
    &["SET", "$a", "$value", "XX"],
    &["SET", "$a", "$value", "KEEPTTL"],
    &["GETSET", "$a", "$value"],
    &["MSET", "$a", "$value", "$b", "$value"],
    &["MSETNX", "$a", "$value", "$b", "$value"],
    &["DEL", "$a"],
    &["DEL", "$a", "$b"],
    &["GETDEL", "$a"],
    &["DELEX", "$a", "IFEQ", "$value"],
    &["EVAL", COMPARE_AND_DELETE, "1", "$a", "$value"],
    &["EVAL", COMPARE_AND_EXPIRE, "1", "$a", "$value", TTL_MS],
    &["PEXPIRE", "$a", TTL_MS],
    &["PERSIST", "$a"],
    &["INCR", "$n"],
    &["HSETNX", "$h", "$value", "1"],
    &["HDEL", "$h", "$value"],
    &["HLEN", "$h"],
    &["RPUSH", "$l", "$value"],
    &["LPOP", "$l"],
];

#[derive(Default)]
pub(super) struct Keys {
    prefix: String,
    /// The value of each string, and whether it has a TTL.
    strings: BTreeMap<String, (String, bool)>,
    /// The fields of the hash.
    fields: Vec<String>,
    list: Vec<String>,
}

impl Keys {
    pub(super) fn new(prefix: String) -> Self {
        Self { prefix, ..Self::default() }
    }

    pub(super) fn draw_command(&self, random: &mut Random) -> Command {
        let (first, second) = *random.pick(&[("a", "b"), ("b", "a")]);
        let template = *random.pick(TEMPLATES);
        let fill = |word: &&str| match *word {
            "$a" => format!("{}{first}", self.prefix),
            "$b" => format!("{}{second}", self.prefix),
            "$n" | "$h" | "$l" => format!("{}{}", self.prefix, &word[1..]),
            "$value" => format!("v{}", random.within(0, 3)),
            _ => (*word).to_owned(),
        };
        template.iter().map(fill).collect()
    }

    /// Only these commands support large values, and only outside transactions.
    pub(super) fn draw_large_command(&self, random: &mut Random) -> Command {
        let key = format!("{}large", self.prefix);
        let value = format!("{:09}.", random.within(0, 1_000_000)).repeat(LARGE_BYTES / 10);
        match random.within(0, 5) {
            0 | 1 => vec!["SET".to_owned(), key, value],
            2 => vec!["DEL".to_owned(), key],
            _ => vec!["GET".to_owned(), key],
        }
    }

    /// Applies a command, and returns its reply.
    pub(super) fn apply(&mut self, command: &Command) -> String {
        let words: Vec<&str> = command.iter().map(String::as_str).collect();
        match words[..] {
            ["GET", key] => self.get(key),
            ["MGET", first, second] => format!("{},{}", self.get(first), self.get(second)),
            ["EXISTS", key] => flag(self.strings.contains_key(key)),
            ["EVAL", HAS_TTL, _, key] => match self.strings.get(key) {
                Some((_, has_ttl)) => if *has_ttl { "1" } else { "-1" }.to_owned(),
                None => "-2".to_owned(),
            },
            ["SET", key, value, ref options @ ..] => self.set(key, value, options),
            ["GETSET", key, value] => {
                let previous = self.get(key);
                self.set(key, value, &[]);
                previous
            }
            ["MSET", first, first_value, second, second_value] => {
                self.set(first, first_value, &[]);
                self.set(second, second_value, &[])
            }
            ["MSETNX", first, first_value, second, second_value] => {
                let are_free = [first, second].iter().all(|key| !self.strings.contains_key(*key));
                if are_free {
                    self.set(first, first_value, &[]);
                    self.set(second, second_value, &[]);
                }
                flag(are_free)
            }
            ["DEL", ref keys @ ..] => {
                keys.iter().filter_map(|key| self.strings.remove(*key)).count().to_string()
            }
            ["GETDEL", key] => self.strings.remove(key).map_or_else(nil, |(value, _)| value),
            ["DELEX", key, _, value] | ["EVAL", COMPARE_AND_DELETE, _, key, value] => {
                flag(self.get(key) == value && self.strings.remove(key).is_some())
            }
            ["EVAL", COMPARE_AND_EXPIRE, _, key, value, _] => {
                flag(self.get(key) == value && self.replace_ttl(key, true).is_some())
            }
            ["PEXPIRE", key, _] => flag(self.replace_ttl(key, true).is_some()),
            ["PERSIST", key] => flag(self.replace_ttl(key, false) == Some(true)),
            ["INCR", key] => {
                let number = (self.get(key).parse().unwrap_or(0_u64) + 1).to_string();
                self.set(key, &number, &[]);
                number
            }
            _ => self.apply_to_structure(&words),
        }
    }

    fn apply_to_structure(&mut self, words: &[&str]) -> String {
        match *words {
            ["HSETNX", _, field, _] => {
                let is_new = !self.fields.iter().any(|other| other == field);
                self.fields.extend(is_new.then(|| field.to_owned()));
                flag(is_new)
            }
            ["HDEL", _, field] => {
                self.fields.extract_if(.., |other| other == field).count().to_string()
            }
            ["HLEN", _] => self.fields.len().to_string(),
            ["RPUSH", _, item] => {
                self.list.push(item.to_owned());
                self.list.len().to_string()
            }
            ["LPOP", _] if self.list.is_empty() => nil(),
            ["LPOP", _] => self.list.remove(0),
            _ => unreachable!("no template has {words:?}"),
        }
    }

    fn get(&self, key: &str) -> String {
        self.strings.get(key).map_or_else(nil, |(value, _)| value.clone())
    }

    fn set(&mut self, key: &str, value: &str, options: &[&str]) -> String {
        let had_ttl = self.strings.get(key).map(|(_, has_ttl)| *has_ttl);
        let excluding_option = if had_ttl.is_some() { "NX" } else { "XX" };
        if options.contains(&excluding_option) {
            return nil();
        }

        let keeps_ttl = options.contains(&"KEEPTTL") && had_ttl == Some(true);
        self.strings
            .insert(key.to_owned(), (value.to_owned(), keeps_ttl || options.contains(&"PX")));
        "OK".to_owned()
    }

    /// Returns whether the key had a TTL before, or `None` if it does not exist.
    fn replace_ttl(&mut self, key: &str, has_ttl: bool) -> Option<bool> {
        self.strings.get_mut(key).map(|(_, had_ttl)| std::mem::replace(had_ttl, has_ttl))
    }
}

fn nil() -> String {
    "nil".to_owned()
}

fn flag(is_set: bool) -> String {
    u8::from(is_set).to_string()
}
