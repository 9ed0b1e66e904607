//! Runs the most expensive use of every function and operator, once and in an endless loop.

use std::collections::BTreeSet;
use std::time::Duration;

use mlua::{Table, Value};
use oarlock_service::gateway::work_pool::thread_cpu_time;

use super::super::OverBudget;
use super::super::engine::Engine;
use super::*;

/// Unbounded cases take from several seconds to years. This leaves a wide margin for an
/// unoptimized build on a slow host.
const CPU_TIME_MAX: Duration = Duration::from_secs(2);
/// The size of `s`, which is about that of the largest command.
const TEXT_BYTES: usize = 1_000_000;

/// `t` contains `s` many times, which needs little memory.
const MANY: &str = "local t = {} for i = 1, 4000 do t[i] = s end";
/// `t` has 60 entries, and a length of 2^59.
const HUGE_LENGTH: &str = "local t = {} for i = 1, 64 do t[-i] = 1 end t.a = 1 \
    for i = 59, 0, -1 do t[1 << i] = 1 end assert(#t == 1 << 59)";
/// All keys of `t` are in one hash chain.
const COLLIDING: &str = "local t = {} for i = 1, 1000 do t[(i + 99) * 1023] = i end";
/// `t` has holes and one free slot, so that a shift rehashes it for each entry.
const FULL_WITH_HOLES: &str = "local t = {1, 1, nil, 1, 1, nil, nil, 1} t[9] = 1 \
    for i = 4, 20 do t[1 << i] = 1 end for i = (1 << 20) - 32728, 1 << 20, 2 do t[i] = 1 end";
/// The same, but most keys collide, so that each rehash takes quadratic time.
const FULL_AND_COLLIDING: &str = "local t = {1, 1, nil, 1, 1, nil, nil, 1} t[9] = 1 \
    for i = 4, 20 do t[1 << i] = 1 end for i = (1 << 20) - 250, 1 << 20, 2 do t[i] = 1 end \
    for i = 1, 880 do t[i * 1023 + (1 << 40)] = 1 end";
/// `t` is a large array whose elements were deleted.
const EMPTIED: &str = "local t = {} for i = 1, 16000 do t[i] = 1 end \
    for i = 1, 16000 do t[i] = nil end";
const FLOATS: &str = "local t = {} for i = 1, 8000 do t[i] = 1e308 / i end";

/// The smallest and the largest integer, and those around zero.
const EXTREMES: [&str; 5] = ["1 << 63", "-1", "0", "1", "~(1 << 63)"];

/// The name of a function or operator, the text that is repeated to form `s`, statements that
/// prepare the case, and the expensive expression.
type Case = (&'static str, &'static str, &'static str, &'static str);

#[rustfmt::skip]
const STRING_CASES: &[Case] = &[
    ("string.find", "(", "", "string.find(s, '%b()')"),
    ("string.find", "a", "local p = s:sub(1, 10000) .. '.b'", "s:find(p)"),
    ("string.find", "a", "local p = s:sub(1, 300000) .. 'b'", "s:find(p, 1, true)"),
    ("string.find", "a", "", "s:find(s)"),
    ("string.find", "1", "", "('a'):find('a', s)"),
    ("string.match", "a", "", "s:sub(1, 40):match('a*a*a*a*a*a*a*a*a*a*a*a*b')"),
    ("string.match", "a", "", "s:match('(.-)%1b')"),
    ("string.match", "b", "local p = '[' .. s:sub(1, 100000) .. ']a'", "s:match(p)"),
    ("string.match", "a?", "", "s:match(s)"),
    ("string.match", "a", "", "s:match('((((((((((((((((.))))))))))))))))%f[b]')"),
    ("string.gmatch", "a", "", "s:gmatch('.-b')()"),
    ("string.gsub", "a", "", "s:gsub('', '')"),
    ("string.gsub", "a", "", "s:gsub('.', s)"),
    ("string.gsub", "%1", "", "s:gsub('(x?)', s)"),
    ("string.gsub", "a", "", "s:gsub('.', {})"),
    ("string.gsub", "a", "", "s:gsub('.', function() while true do end end)"),
    ("string.format", "%%", "", "s:format()"),
    ("string.format", "0", "", "('%' .. s):format(1)"),
    ("string.format", "a", MANY, "string.format(ARGV[2]:gsub('.', '%%.0s'), unpack(t))"),
    ("string.format", "a", FLOATS, "string.format(ARGV[2]:gsub('.', '%%.99f'), unpack(t))"),
    ("string.format", "\0", "", "string.format('%q', s)"),
    ("string.byte", "a", "", "s:byte(1, 30000)"),
    ("string.char", "0", MANY, "string.char(unpack(t))"),
    ("string.len", "a", "", "s:len()"),
    ("string.lower", "A", "", "s:lower()"),
    ("string.upper", "a", "", "s:upper()"),
    ("string.reverse", "a", "", "s:reverse()"),
    ("string.sub", "a", "", "s:sub(2)"),
];

#[rustfmt::skip]
const OTHER_CASES: &[Case] = &[
    ("table.insert", "a", HUGE_LENGTH, "table.insert(t, 1, 1)"),
    ("table.remove", "a", HUGE_LENGTH, "table.remove(t, '1')"),
    ("table.insert", "a", FULL_WITH_HOLES, "table.insert(t, #t - 32700, 1)"),
    ("table.remove", "a", FULL_WITH_HOLES, "table.remove(t, #t - 32699)"),
    ("table.insert", "a", FULL_AND_COLLIDING, "table.insert(t, #t - 250, 1)"),
    ("table.insert", "a", FLOATS, "table.insert(t, 1, table.remove(t, 1))"),
    ("table.getn", "a", HUGE_LENGTH, "table.getn(t)"),
    ("table.concat", "a", FLOATS, "table.concat(t)"),
    ("table.concat", "a", MANY, "table.concat(t, s)"),
    ("unpack", "a", COLLIDING, "unpack(t, 1, 30000)"),
    ("unpack", "a", HUGE_LENGTH, "unpack(t)"),
    ("next", "a", EMPTIED, "next(t)"),
    ("pairs", "a", EMPTIED, "pairs(t)(t)"),
    ("ipairs", "a", COLLIDING, "ipairs(t)(t, 0)"),
    ("select", "0", MANY, "select(s .. 1, unpack(t))"),
    ("tonumber", "1", "", "tonumber(s), tonumber(s, 36)"),
    ("tostring", "a", "", "tostring(s), tostring(1e308)"),
    ("type", "a", "", "type(s)"),
    ("assert", "a", "", "assert(false, s)"),
    ("error", "a", "", "error(s, 1 << 30)"),
    ("error", "a nil value (x '", "", "error(s:sub(1, 480))"),
    ("pcall", "a", "local function f() pcall(f) pcall(f) end", "pcall(f)"),
    ("pcall", "(", "", "pcall(pcall, string.find, s, '%b()')"),
    ("math.max", "\0", MANY, "math.max(unpack(t))"),
    ("math.min", "1", MANY, "math.min(unpack(t))"),
    ("cjson.decode", "1,", "local p = '[' .. s:sub(1, 65000) .. '1]'", "cjson.decode(p)"),
    ("cjson.decode", "[", "", "cjson.decode(s:sub(1, 65000))"),
    ("cjson.encode", "\u{1}", "", "cjson.encode(s:sub(1, 400000))"),
    ("cjson.encode", "a", EMPTIED, "cjson.encode((function() local u = t \
        for i = 1, 9 do u = {u, u, u} end return u end)())"),
    ("struct.pack", "x", "", "struct.pack(s)"),
    ("struct.pack", "a", MANY, "struct.pack(ARGV[2]:gsub('.', 'c0'), unpack(t))"),
    ("struct.unpack", "b", "", "struct.unpack(s, s)"),
    ("struct.unpack", "1", "", "struct.unpack('c' .. s, s)"),
    ("redis.call", "a", "", "redis.call('echo', s:sub(1, 500000))"),
    ("redis.call", "a", FLOATS, "redis.call(unpack(t))"),
    ("redis.pcall", "a", "", "redis.pcall('many')"),
    ("redis.sha1hex", "a", "", "redis.sha1hex(s)"),
    ("redis.error_reply", "-", "", "redis.error_reply(s)"),
    ("redis.status_reply", "a", "", "redis.status_reply(s)"),
    ("..", "a", "local p = s:sub(1, 300000)", "p .. 1.5 .. p"),
    ("<", "\0", "", "s < s, s <= s"),
    ("==", "a", "local p = s:sub(1)", "s == p"),
    ("[]", "a", "local t, p = {[s] = 1}, s:sub(1)", "t[p]"),
    ("[]", "a", "", "_G[s]"),
    ("...", "a", MANY, "(function(...) while true do select('#', ...) end end)(unpack(t))"),
    ("return", "a", "local t = {} for i = 1, 15 do t = {t, t, t, t} end", "t"),
];

/// Functions that take constant time, apart from converting at most two strings to numbers.
const SCALAR_FUNCTIONS: &str = "math.abs math.acos math.asin math.atan math.ceil math.cos math.cosh \
    math.deg math.exp math.floor math.fmod math.frexp math.ldexp math.log math.log10 math.modf \
    math.pow math.rad math.random math.randomseed math.sin math.sinh math.sqrt math.tan math.tanh \
    redis.log redis.replicate_commands redis.setresp _FOR";

/// The metamethods of strings, which convert their operands to numbers.
const ARITHMETIC: [(&str, &str); 8] = [
    ("__add", "s + s"),
    ("__sub", "s - s"),
    ("__mul", "s * s"),
    ("__div", "s / s"),
    ("__idiv", "s // s"),
    ("__mod", "s % s"),
    ("__pow", "s ^ s"),
    ("__unm", "-s"),
];

/// Runs a script with `s` in `ARGV[1]`, and checks that it gets past its preparation and ends soon.
fn run_bounded(unit: &str, setup: &str, body: &str) -> Reply {
    let source = format!("local s = ARGV[1] {setup} redis.call('prepared') {body}");
    let arguments = [unit.repeat(TEXT_BYTES / unit.len()).into(), "x".repeat(4_000).into()];
    let mut is_prepared = false;
    let mut command = |words: Vec<Bytes>| {
        is_prepared = true;
        Ok(match words[0].as_ref() {
            b"many" => Reply::Array(vec![bulk(&"x".repeat(16_000)); 16_000]),
            _ => Reply::Nil,
        })
    };
    let started = thread_cpu_time();
    let reply =
        run(&source.clone().into(), &[], &arguments, &mut command).expect("the script finishes");
    let time = thread_cpu_time().saturating_sub(started);
    assert!(time < CPU_TIME_MAX, "{source} took {time:?}");
    assert!(is_prepared, "{source}: {reply:?}");
    reply
}

fn assert_bounded(unit: &str, setup: &str, expression: &str) {
    if let Reply::Error(text) = run_bounded(unit, setup, &format!("return {expression}")) {
        assert!(!text.contains("attempt to call"), "{expression}: {text:.200}");
    }
    let endless = format!("local function f() return {expression} end while true do pcall(f) end");
    let reply = run_bounded(unit, setup, &endless);
    let is_aborted = matches!(&reply, Reply::Error(text) if text.starts_with("ERR script aborted"));
    assert!(is_aborted, "{expression}: {reply:?}");
}

#[test]
fn worst_case_of_each_string_function_is_bounded() {
    for (_, unit, setup, expression) in STRING_CASES {
        assert_bounded(unit, setup, expression);
    }
}

#[test]
fn worst_case_of_each_other_function_is_bounded() {
    for (_, unit, setup, expression) in OTHER_CASES {
        assert_bounded(unit, setup, expression);
    }
}

#[test]
fn worst_case_of_each_number_conversion_is_bounded() {
    for name in SCALAR_FUNCTIONS.split_whitespace() {
        assert_bounded("1", "", &format!("{name}(s, s)"));
    }
    for (_, expression) in ARITHMETIC {
        assert_bounded("1", "", expression);
    }
}

/// Returns statements that give `t` the largest possible length, at which `#t + 1` overflows.
fn largest_length() -> String {
    let fields: Vec<String> = (0..63).rev().map(|bit| format!("[{}]=1", 1_i64 << bit)).collect();
    format!("local t = {{{}, [{max}]=1}} assert(#t == {max})", fields.join(","), max = i64::MAX)
}

#[test]
fn table_functions_are_bounded_at_extreme_positions() {
    for setup in [HUGE_LENGTH.to_owned(), largest_length()] {
        for first in EXTREMES {
            run_bounded("a", &setup, &format!("table.insert(t, {first}, 1)"));
            run_bounded("a", &setup, &format!("table.remove(t, {first})"));
            for last in EXTREMES {
                run_bounded("a", &setup, &format!("table.concat(t, '', {first}, {last})"));
                run_bounded("a", &setup, &format!("unpack(t, {first}, {last})"));
            }
        }
    }
}

#[test]
fn other_functions_are_bounded_at_extreme_integers() {
    let cases = STRING_CASES.iter().chain(OTHER_CASES).map(|(name, ..)| *name);
    let mut names: BTreeSet<&str> = cases.chain(SCALAR_FUNCTIONS.split_whitespace()).collect();
    names.retain(|name| name.starts_with(char::is_lowercase) && !name.starts_with("table."));
    let setup = format!("{} local n = {{{}}}", largest_length(), EXTREMES.join(","));
    for name in names.into_iter().filter(|name| !["unpack", "return"].contains(name)) {
        let body = format!(
            "for _, a in ipairs(n) do for _, b in ipairs(n) do pcall({name}, a, b) \
             pcall({name}, t, a, b) pcall({name}, 'b', a, b) pcall({name}, 'b', 'b', a, b) end end"
        );
        // An abort would hide the remaining combinations.
        assert_eq!(run_bounded("a", &setup, &body), Reply::Nil, "{name}");
    }
}

#[test]
fn worst_case_of_compilation_is_bounded() {
    let chain = |unit: &str| unit.repeat((SOURCE_BYTES_MAX - 100) / unit.len());
    for source in [
        format!("local a return a{}", chain(" or a")),
        format!("local a if a then{} end", chain(" elseif a then")),
        format!("while true do{} end", chain(" break")),
        format!("local a {}", chain(" for i = a, a do end")),
        format!("{} ::a::", chain(" goto a")),
        format!("local a return a{}", chain(".a")),
    ] {
        let started = thread_cpu_time();
        assert_eq!(check(&source.clone().into()), Ok(()), "{source:.40}");
        assert!(thread_cpu_time().saturating_sub(started) < CPU_TIME_MAX, "{source:.40}");
    }
}

/// Collects the names of the functions in a table, in the tables that it contains, and in the table
/// behind a read-only proxy.
fn collect(table: &Table, prefix: &str, visited: &mut Vec<Table>, names: &mut BTreeSet<String>) {
    if visited.contains(table) {
        return;
    }
    visited.push(table.clone());
    if let Some(Ok(Value::Table(content))) = table.metatable().map(|meta| meta.raw_get("__index")) {
        collect(&content, prefix, visited, names);
    }
    for pair in table.pairs::<String, Value>() {
        match pair.expect("the field is readable") {
            (name, Value::Function(_)) => drop(names.insert(format!("{prefix}{name}"))),
            (name, Value::Table(inner)) => {
                collect(&inner, &format!("{prefix}{name}."), visited, names);
            }
            _ => {}
        }
    }
}

#[test]
fn every_reachable_function_has_worst_case() {
    let engine = Engine::new().expect("the engine starts");
    let mut visited = Vec::new();
    let mut reachable = BTreeSet::new();
    for root in engine.roots() {
        collect(&root, "", &mut visited, &mut reachable);
    }
    assert!(reachable.contains("string.find") && reachable.contains("__add"), "{reachable:?}");

    let cases = STRING_CASES.iter().chain(OTHER_CASES).map(|(name, ..)| *name);
    let scalars = SCALAR_FUNCTIONS.split_whitespace().chain(ARITHMETIC.map(|(name, _)| name));
    for name in cases.chain(scalars) {
        reachable.remove(name);
    }
    assert!(reachable.is_empty(), "add the worst case of each of these: {reachable:?}");
}

#[test]
fn large_input_does_not_start_under_short_limits() {
    let long_source = Bytes::from(format!("redis.call('ping'){}", " ".repeat(5_000)));
    let short_source = Bytes::from("redis.call('ping')");
    for (source, arguments) in [
        (&long_source, Vec::new()),
        (&short_source, vec![Bytes::from("x".repeat(5_000))]),
        (&short_source, vec![Bytes::new(); 1_000]),
    ] {
        let mut command = |_: Vec<Bytes>, _: &Budget| panic!("the script has started");
        let result = super::super::run(source, &[], &arguments, Limits::SHORT, &mut command);
        assert!(matches!(result, Err(Abort::OverLimit(_))), "{result:?}");
    }
}

#[test]
fn large_string_is_not_built_under_short_limits() {
    let source = "local s = 'x' for i = 1, 17 do s = s .. s end".into();
    let mut command = |_: Vec<Bytes>, _: &Budget| Ok(Reply::Nil);
    let mut run = |limits| super::super::run(&source, &[], &[], limits, &mut command);
    // The garbage of this run must not add to the memory of the next one.
    assert_eq!(run(Limits::FULL), Ok(Reply::Nil));
    assert!(matches!(run(Limits::SHORT), Err(Abort::OverLimit(_))));
}

/// The time of a shift would make an unreliable test. The instructions show how often the engine can
/// stop it.
#[test]
fn shift_over_hole_is_divided_among_instructions() {
    let limits = Limits { instructions: 500, ..Limits::FULL };
    let arguments = vec![Bytes::new(); 2_000];
    for shift in ["table.insert(ARGV, 1, 1)", "table.remove(ARGV, 1)"] {
        let source = format!("ARGV[1000] = nil {shift}");
        let mut command = |_: Vec<Bytes>, _: &Budget| Ok(Reply::Nil);
        let result = super::super::run(&source.into(), &[], &arguments, limits, &mut command);
        assert_eq!(result, Err(OverBudget::Instructions.into()), "{shift}");
    }
}

#[test]
fn long_list_can_be_filled_and_emptied_from_its_front() {
    let source = "local t = {} for i = 1, 1500 do table.insert(t, 1, i) end \
        for i = 1500, 1, -1 do assert(table.remove(t, 1) == i and t[i] == nil) end return #t";
    let limits = Limits { cpu_time: Duration::from_mins(1), ..Limits::FULL };
    let mut command = |_: Vec<Bytes>, _: &Budget| Ok(Reply::Nil);
    let result = super::super::run(&source.into(), &[], &[], limits, &mut command);
    assert_eq!(result, Ok(Reply::Integer(0)));
}

#[test]
fn script_gains_no_memory_by_freeing_its_arguments() {
    let source = "ARGV[1] = nil local s = 'x' for i = 1, 17 do s = s .. s end \
        local t = {} for i = 1, 11 do t[i] = s .. i end";
    let arguments = [Bytes::from("x".repeat(TEXT_BYTES))];
    let reply = run(&source.into(), &[], &arguments, &mut |_| Ok(Reply::Nil));
    assert_eq!(reply, Ok(Reply::error("ERR script aborted: out of memory")));
}

#[test]
fn lack_of_memory_under_short_limits_never_changes_result() {
    // A CPU limit that ends the run first would hide the fault, but cannot fail the test.
    for expression in [
        "select('#', unpack({}, 1, ARGV[1]))",
        "select(2, pcall(function() return select('#', unpack({}, 1, ARGV[1])) end))",
    ] {
        let source = Bytes::from(format!("return {expression}"));
        for count in (500..4_000).step_by(100) {
            let arguments = [Bytes::from(count.to_string())];
            let mut command = |_: Vec<Bytes>, _: &Budget| Ok(Reply::Nil);
            let result = super::super::run(&source, &[], &arguments, Limits::SHORT, &mut command);
            if let Ok(reply) = result {
                assert_eq!(reply, Reply::Integer(count), "{expression}");
            }
        }
    }
}

#[test]
fn command_whose_arguments_exceed_memory_aborts_script() {
    let source = "local t = {} for i = 1, ARGV[1] do t[i] = 'a' end redis.call(unpack(t))".into();
    for count in (6_000..16_000).step_by(500) {
        let arguments = [Bytes::from(count.to_string())];
        let mut command = |_: Vec<Bytes>, _: &Budget| Ok(Reply::Nil);
        let result = super::super::run(&source, &[], &arguments, Limits::FULL, &mut command);
        // An error reply would commit the earlier writes of the script.
        assert!(matches!(result, Ok(Reply::Nil) | Err(Abort::OverLimit(_))), "{count}: {result:?}");
    }
}

fn spend_cpu_time(time: Duration) {
    let started = thread_cpu_time();
    while thread_cpu_time().saturating_sub(started) < time {}
}

/// To the kernel of a virtual machine, a pause of that machine can look like a busy thread.
#[test]
fn one_pause_of_the_host_does_not_abort_script() {
    let source = "redis.call('a') redis.call('pause') redis.call('b') return 1".into();
    let mut command = |words: Vec<Bytes>| {
        if words[0] == "pause" {
            spend_cpu_time(2 * Limits::FULL.cpu_time);
        }
        Ok(Reply::Nil)
    };
    assert_eq!(run(&source, &[], &[], &mut command), Ok(Reply::Integer(1)));
}

#[test]
fn slow_command_counts_as_cpu_time_only_if_it_does_not_pay() {
    let source = "redis.call('a') redis.call('b') return 1".into();
    let run_paying = |steps| {
        let mut slow_command = |_: Vec<Bytes>, budget: &Budget| {
            budget.charge(steps)?;
            spend_cpu_time(Limits::FULL.cpu_time);
            Ok(Reply::Nil)
        };
        super::super::run(&source, &[], &[], Limits::FULL, &mut slow_command)
    };
    assert_eq!(run_paying(1_500_000), Ok(Reply::Integer(1)));
    assert!(matches!(run_paying(0), Err(Abort::OverLimit(_))));
}
