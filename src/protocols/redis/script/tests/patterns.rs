//! Tests of the string searches. The oracle is Lua's own string library.

use std::time::Duration;

use mlua::{Function, Lua, LuaString};
use oarlock_storage::testing::{Random, selected_seeds};

use super::*;

const ALL_SEARCHES: &str = include_str!("all_searches.lua");

/// The limits for tests of the counted work, which must not depend on the speed of the host.
const UNTIMED: Limits = Limits { cpu_time: Duration::from_mins(1), ..Limits::FULL };

/// Pieces of patterns, including those that are malformed on their own.
#[rustfmt::skip]
const PATTERN_PIECES: &[&str] = &[
    "a", "b", "c", "a", ".", ".", "%a", "%d", "%W", "%s", "%z", "%%", "%.", "%-", "%", "\0",
    "*", "+", "-", "?", "*", "+", "(", ")", "()", "(a)", "(.)", "(.-)", "(%w+)", "(a*(b?))", "^", "$",
    "[", "]", "[^", "[ab]", "[^a]", "[a-c]", "[c-a]", "[%d-]", "[]a]", "[a-%%]", "[%]]",
    "%b", "%b()", "%baa", "%f", "%f[%w]", "%f[%z]", "%0", "%1", "%1", "%2",
];
const TEXT_PIECES: &[&str] =
    &["a", "a", "b", "c", "ab", "1", " ", "(", ")", "]", "%", "-", "^", "$", "\0", "é"];
const TEMPLATE_PIECES: &[&str] = &["x", "x", "%0", "%1", "%1", "%2", "%%", "%"];

struct Oracle {
    lua: Lua,
    all_searches: Function,
}

impl Oracle {
    fn new() -> Self {
        let lua = Lua::new();
        let chunk = lua.load(ALL_SEARCHES).set_name("=user_script");
        let all_searches = chunk.into_function().expect("the Lua code compiles");
        Self { lua, all_searches }
    }

    /// Checks that the sandbox agrees for a text, a pattern, a template and a start position.
    fn assert_agrees(&self, arguments: [&[u8]; 4]) {
        let strings =
            arguments.map(|text| self.lua.create_string(text).expect("the string is created"));
        self.lua.globals().set("ARGV", strings).expect("the global is set");
        let expected: LuaString = self.all_searches.call(()).expect("the script finishes");
        let expected = Reply::Bulk(expected.as_bytes().to_vec().into());
        let arguments = arguments.map(Bytes::copy_from_slice);
        assert_eq!(eval_with(ALL_SEARCHES, &arguments), expected, "{arguments:?}");
    }
}

fn eval_with(source: &str, arguments: &[Bytes]) -> Reply {
    run(&source.to_owned().into(), &[], arguments, &mut |_| Ok(Reply::Nil))
        .expect("the script finishes")
}

/// Joins up to `count_max` pieces, with an arbitrary byte now and then.
fn joined(random: &mut Random, pieces: &[&str], count_max: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    for _ in 0..random.below(count_max + 1) {
        match pieces.get(random.below(pieces.len() + 1)) {
            Some(piece) => bytes.extend_from_slice(piece.as_bytes()),
            None => bytes.push(random.number().to_le_bytes()[0]),
        }
    }
    bytes
}

/// `OARLOCK_SEEDS` selects other seeds.
#[test]
fn random_searches_agree_with_lua() {
    let oracle = Oracle::new();
    for seed in selected_seeds().unwrap_or(1..2) {
        let mut random = Random::new(seed);
        for _ in 0..3_000 {
            let text = joined(&mut random, TEXT_PIECES, 10);
            let pattern = joined(&mut random, PATTERN_PIECES, 5);
            let template = joined(&mut random, TEMPLATE_PIECES, 3);
            let start = joined(&mut random, &["-", "0", "1", "2", "5"], 2);
            oracle.assert_agrees([&text, &pattern, &template, &start]);
        }
    }
}

#[test]
fn character_classes_agree_with_lua() {
    let oracle = Oracle::new();
    let all_bytes: Vec<u8> = (0..=u8::MAX).collect();
    for byte in 0..=u8::MAX {
        oracle.assert_agrees([&all_bytes, &[b'%', byte, b'+'], b"", b""]);
        oracle.assert_agrees([&all_bytes, &[b'[', byte, b'-', 200, b']', b'+'], b"", b""]);
    }
}

#[test]
fn limits_of_depth_and_captures_agree_with_lua() {
    let oracle = Oracle::new();
    let text = "a".repeat(250);
    let deep = [199, 200, 5_000].map(|count| "a?".repeat(count));
    let many_captures = [32, 33].map(|count| "(a)".repeat(count));
    for pattern in deep.iter().chain(&many_captures) {
        oracle.assert_agrees([text.as_bytes(), pattern.as_bytes(), b"%9", b""]);
    }
}

#[test]
fn ordinary_patterns_work_on_lock_values() {
    let value = Bytes::from("6f1c2a9e-41d7-4b0a-9c55-0e8a7d3b2f61:42:1800000000000");
    for (call, expected) in [
        ("select(2, string.match(ARGV[1], '^([^:]+):([^:]+):([^:]+)$'))", "42"),
        ("string.gsub('my-app-lock:' .. ARGV[1], 'my%-app%-lock:[%x-]+', '')", ":42:1800000000000"),
        ("ARGV[1]:match('^%x+%-%x+%-')", "6f1c2a9e-41d7-"),
        ("ARGV[1]:sub(-16):gsub('%d+', function(number) return number / 2 end)", "21:900000000000"),
        ("string.match(10 / 2, '.+')", "5"),
    ] {
        let reply = eval_with(&format!("return ({call})"), std::slice::from_ref(&value));
        assert_eq!(reply, bulk(expected), "{call}");
    }
}

#[test]
fn linear_searches_work_on_large_texts() {
    let text = Bytes::from("some words, ".repeat(75_000) + "id=42");
    for (body, expected) in [
        ("return ARGV[1]:find('id=', 1, true)", 900_001),
        ("return ARGV[1]:find('%d+$')", 900_004),
        ("return #ARGV[1]:match('^(.-)id=%d+')", 900_000),
        ("return #ARGV[1]:match('^%s*(.*)%s*$')", 900_005),
        ("return #ARGV[1]:gsub(',', '')", 825_005),
        (
            "local n = 0 for _ in ARGV[1]:sub(1, 12000):gmatch('%a+') do n = n + 1 end return n",
            2_000,
        ),
    ] {
        assert_eq!(
            eval_with(body, std::slice::from_ref(&text)),
            Reply::Integer(expected),
            "{body}"
        );
    }
}

#[test]
fn leading_repetition_takes_linear_time() {
    let text = Bytes::from("x".repeat(100_000));
    for pattern in ["([^:]+):", "(.*):", "(.-):", "()%w*:"] {
        let script = format!("return ARGV[1]:match('{pattern}')");
        assert_eq!(eval_with(&script, std::slice::from_ref(&text)), Reply::Nil, "{pattern}");
    }
    assert_eq!(eval_with("return (ARGV[1] .. ':a'):match('([^:]+)$')", &[text]), bulk("a"));
    Oracle::new().assert_agrees([b"aab-ab", b"(%a+)%-%1", b"", b""]);
}

#[test]
fn gsub_with_table_spends_no_instructions_per_match() {
    let text = Bytes::from("a".repeat(2_000));
    let source = Bytes::from("return #ARGV[1]:gsub('.', {a = 'bc'})");
    let limits = Limits { instructions: 100, ..UNTIMED };
    let mut command = |_: Vec<Bytes>, _: &Budget| Ok(Reply::Nil);
    let result = super::super::run(&source, &[], &[text], limits, &mut command);
    assert_eq!(result, Ok(Reply::Integer(4_000)));
}

#[test]
fn instructions_suffice_for_long_list_despite_wrapper_of_insert() {
    let source = Bytes::from("local t = {} for i = 1, 18000 do table.insert(t, i) end return #t");
    let mut command = |_: Vec<Bytes>, _: &Budget| Ok(Reply::Nil);
    let result = super::super::run(&source, &[], &[], UNTIMED, &mut command);
    assert_eq!(result, Ok(Reply::Integer(18_000)));
}

#[test]
fn concat_needs_only_twice_the_memory_of_its_result() {
    let arguments = vec![Bytes::from("x".repeat(400)); 1_000];
    assert_eq!(eval_with("return #table.concat(ARGV, ',')", &arguments), Reply::Integer(400_999));
}

#[test]
fn search_errors_have_position_in_script() {
    for (script, text) in [
        ("return ('a'):find('[')", "malformed pattern (missing ']')"),
        ("string.match(nil, 'a')", "bad argument #1 to 'match' (string expected, got nil)"),
        ("string.find('a', 'a', 'x')", "bad argument #3 to 'find' (number expected, got string)"),
        ("for _ in ('a'):gmatch('(') do end", "unfinished capture"),
    ] {
        assert_eq!(error(script), format!("ERR user_script:1: {text}, on @user_script:1."));
    }
}
