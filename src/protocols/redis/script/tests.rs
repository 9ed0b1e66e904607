//! Tests of the script engine. Expected replies and error messages are those of Redis 7.0.15,
//! unless a test states otherwise.

mod patterns;
mod worst_cases;

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Abort, Budget, KeyNotLoaded, Limits, Reply, SOURCE_BYTES_MAX, check, digest};

/// Runs a script with the full limits.
fn run(
    source: &Bytes,
    keys: &[Bytes],
    arguments: &[Bytes],
    command: &mut dyn FnMut(Vec<Bytes>) -> Result<Reply, KeyNotLoaded>,
) -> Result<Reply, KeyNotLoaded> {
    let mut command = |words, _: &Budget| Ok(command(words)?);
    match super::run(source, keys, arguments, Limits::FULL, &mut command) {
        Ok(reply) | Err(Abort::OverLimit(reply) | Abort::Rejected(reply)) => Ok(reply),
        Err(Abort::NeedsKeys(not_loaded)) => Err(not_loaded),
    }
}

/// A fake key store with only the commands that lock scripts use.
#[derive(Default)]
struct Store(BTreeMap<String, Entry>);

#[derive(Default, Clone)]
struct Entry {
    value: String,
    fields: BTreeMap<String, i64>,
    ttl_ms: Option<i64>,
}

impl Store {
    /// Creates a store in which the key `owned` has the value `token` and a TTL of one minute.
    fn new() -> Self {
        let mut store = Self::default();
        store.run(&["set", "owned", "token", "px", "60000"]);
        store
    }

    fn run(&mut self, words: &[&str]) -> Reply {
        let number = |text: &str| text.parse::<i64>().expect("the text is a number");
        let name = words[0].to_lowercase();
        let entry = words.get(1).and_then(|key| self.0.get_mut(*key));
        match (name.as_str(), &words[1..], entry) {
            ("ping", ..) => Reply::Status("PONG".into()),
            ("echo", [text], _) => bulk(text),
            ("fail", ..) => Reply::Error("WRONGTYPE Operation against a key".into()),
            ("map", ..) => Reply::Map(vec![(bulk("a"), bulk("1"))]),
            ("set", [.., "nx"], Some(_)) => Reply::Nil,
            ("set", [key, value, options @ ..], _) => {
                let ttl_ms = options.get(1).map(|text| number(text));
                let entry = Entry { value: (*value).into(), ttl_ms, ..Entry::default() };
                self.0.insert((*key).into(), entry);
                Reply::Status("OK".into())
            }
            ("get", _, entry) => entry.map_or(Reply::Nil, |entry| bulk(&entry.value)),
            ("exists", _, entry) => Reply::Integer(entry.is_some().into()),
            ("pttl", _, None) => Reply::Integer(-2),
            ("pttl", _, Some(entry)) => Reply::Integer(entry.ttl_ms.unwrap_or(-1)),
            ("del", [key], _) => Reply::Integer(self.0.remove(*key).is_some().into()),
            ("publish", ..) | ("pexpire", _, None) => Reply::Integer(0),
            ("pexpire", [_, ttl], Some(entry)) => {
                entry.ttl_ms = Some(number(ttl));
                Reply::Integer(1)
            }
            ("hexists", [_, field], entry) => {
                Reply::Integer(entry.is_some_and(|entry| entry.fields.contains_key(*field)).into())
            }
            ("hincrby", [key, field, by], _) => {
                let fields = &mut self.0.entry((*key).into()).or_default().fields;
                let value = fields.entry((*field).into()).or_default();
                *value += number(by);
                Reply::Integer(*value)
            }
            _ => Reply::Error("ERR Unknown Redis command called from script".into()),
        }
    }

    fn eval(&mut self, source: &str, keys: &[&str], arguments: &[&str]) -> Reply {
        let bytes = |texts: &[&str]| -> Vec<Bytes> {
            texts.iter().map(|text| Bytes::copy_from_slice(text.as_bytes())).collect()
        };
        let command = &mut |words: Vec<Bytes>| {
            let words: Vec<_> = words.iter().map(|word| String::from_utf8_lossy(word)).collect();
            Ok(self.run(&words.iter().map(AsRef::as_ref).collect::<Vec<_>>()))
        };
        run(&source.to_owned().into(), &bytes(keys), &bytes(arguments), command)
            .expect("the script finishes")
    }

    fn ttl_ms(&self, key: &str) -> Option<i64> {
        self.0.get(key)?.ttl_ms
    }
}

fn bulk(text: &str) -> Reply {
    Reply::Bulk(text.to_owned().into())
}

fn integers(numbers: &[i64]) -> Reply {
    Reply::Array(numbers.iter().copied().map(Reply::Integer).collect())
}

/// Runs a script without keys.
fn eval(source: &str) -> Reply {
    Store::new().eval(source, &[], &["a1", "2"])
}

/// Runs a script that must fail, and returns its error message without the digest.
fn error(source: &str) -> String {
    match eval(source) {
        Reply::Error(text) | Reply::Rejected(text) => {
            text.replace(&format!(" script: {}", digest(source.as_bytes())), "")
        }
        reply => panic!("{source}: {reply:?}"),
    }
}

// Scripts of lock clients.

#[test]
fn release_script_deletes_only_for_owner() {
    let scripts = [
        "if redis.call('get', KEYS[1]) == ARGV[1] then\n  return redis.call('del', KEYS[1])\nend\nreturn 0",
        "local value = redis.call('GET', KEYS[1])\nif not value then return -1 end\n\
         return value == ARGV[1] and redis.call('DEL', KEYS[1]) or 0",
        "local key, token = KEYS[1], ARGV[1];\nif (redis.call(\"get\", key) ~= token) then return 0; end;\n\
         redis.call(\"del\", key); return true;",
    ];
    for script in scripts {
        let mut store = Store::new();
        assert_eq!(store.eval(script, &["owned"], &["other"]), Reply::Integer(0), "{script}");
        assert_eq!(store.eval(script, &["owned"], &["token"]), Reply::Integer(1), "{script}");
        assert!(store.0.is_empty(), "{script}");
    }
}

#[test]
fn script_without_return_replies_nil() {
    let script = "local key, token = KEYS[1], ARGV[1]\n\
                  if redis.call('get', key) == token then redis.call('del', key) end";
    let mut store = Store::new();
    assert_eq!(store.eval(script, &["owned"], &["token"]), Reply::Nil);
    assert!(store.0.is_empty());
}

#[test]
fn extend_script_adds_numeric_strings() {
    let script = "local left = redis.call('pttl', KEYS[1])\n\
                  if redis.call('get', KEYS[1]) ~= ARGV[1] or left < 0 then return 0 end\n\
                  local ttl = ARGV[2]\n\
                  if ARGV[3] == '0' then ttl = ARGV[2] + left end\n\
                  return redis.call('pexpire', KEYS[1], ttl)";
    let mut store = Store::new();
    assert_eq!(store.eval(script, &["owned"], &["token", "30000", "0"]), Reply::Integer(1));
    assert_eq!(store.ttl_ms("owned"), Some(90_000));
    assert_eq!(store.eval(script, &["owned"], &["token", "30000", "1"]), Reply::Integer(1));
    assert_eq!(store.ttl_ms("owned"), Some(30_000));
    assert_eq!(store.eval(script, &["absent"], &["token", "30000", "0"]), Reply::Integer(0));
}

#[test]
fn multi_lock_script_acquires_all_and_releases_each() {
    let take = "for _, key in ipairs(KEYS) do\n\
                  if redis.call('exists', key) == 1 then return 0 end\n\
                end\n\
                for i = 1, #KEYS do redis.call('set', KEYS[i], ARGV[1], 'px', ARGV[2]) end\n\
                return #KEYS";
    let mut store = Store::new();
    assert_eq!(store.eval(take, &["a", "owned"], &["me", "500"]), Reply::Integer(0));
    assert_eq!(store.eval(take, &["a", "b"], &["me", "500"]), Reply::Integer(2));
    assert_eq!(store.ttl_ms("b"), Some(500));
    let release = "local count = 0\n\
                   for _, key in ipairs(KEYS) do\n\
                     if redis.pcall('get', key) == ARGV[1] then\n\
                       local deleted = redis.pcall('del', key)\n\
                       if type(deleted) == 'number' then count = count + deleted end\n\
                     end\n\
                   end\n\
                   return count";
    assert_eq!(store.eval(release, &["a", "owned", "b", "c"], &["me"]), Reply::Integer(2));
}

#[test]
fn reentrant_lock_script_counts_in_hash() {
    let lock = "if redis.call('exists', KEYS[1]) == 0 or redis.call('hexists', KEYS[1], ARGV[2]) == 1 then\n\
                  redis.call('hincrby', KEYS[1], ARGV[2], 1)\n\
                  redis.call('pexpire', KEYS[1], ARGV[1])\n\
                  return nil\n\
                end\n\
                return redis.call('pttl', KEYS[1])";
    let unlock = "local latch = redis.call('get', KEYS[3])\n\
                  if latch ~= false then return tonumber(latch) end\n\
                  if redis.call('hexists', KEYS[1], ARGV[3]) == 0 then return nil end\n\
                  local count = redis.call('hincrby', KEYS[1], ARGV[3], -1)\n\
                  if count > 0 then redis.call('pexpire', KEYS[1], ARGV[2]) return 0 end\n\
                  redis.call('del', KEYS[1])\n\
                  redis.call(ARGV[4], KEYS[2], ARGV[1])\n\
                  redis.call('set', KEYS[3], 1, 'px', 500)\n\
                  return 1";
    let mut store = Store::new();
    assert_eq!(store.eval(lock, &["r"], &["3000", "me:1"]), Reply::Nil);
    assert_eq!(store.eval(lock, &["r"], &["3000", "me:1"]), Reply::Nil);
    assert_eq!(store.eval(lock, &["r"], &["3000", "other:1"]), Reply::Integer(3_000));
    let mut release = || store.eval(unlock, &["r", "ch", "latch"], &["0", "9", "me:1", "publish"]);
    assert_eq!([release(), release(), release()], [0, 1, 1].map(Reply::Integer));
}

#[test]
fn script_reads_existing_and_absent_keys() {
    let script = "return { redis.call('get', KEYS[1]), redis.call('pttl', KEYS[1]) }";
    let mut store = Store::new();
    let held = Reply::Array(vec![bulk("token"), Reply::Integer(60_000)]);
    assert_eq!(store.eval(script, &["owned"], &[]), held);
    let absent = Reply::Array(vec![Reply::Nil, Reply::Integer(-2)]);
    assert_eq!(store.eval(script, &["absent"], &[]), absent);
}

// Value conversion.

#[test]
fn lua_results_convert_to_replies() {
    for (script, reply) in [
        ("", Reply::Nil),
        ("return false", Reply::Nil),
        ("return type", Reply::Nil),
        ("return true", Reply::Integer(1)),
        ("return {3.99, -3.99, 2^53}", integers(&[3, -3, 1 << 53])),
        ("return {1/0, 0/0}", integers(&[i64::MIN, i64::MIN])),
        ("return {1, nil, 3}", integers(&[1])),
        (
            "return {1, {2, {3}}, x = 1}",
            Reply::Array(vec![
                Reply::Integer(1),
                Reply::Array(vec![Reply::Integer(2), integers(&[3])]),
            ]),
        ),
        ("return {ok = 'a\\r\\nb'}", Reply::Status("a  b".into())),
        ("return {ok = 1, 2}", integers(&[2])),
        ("return {double = 1.5}", integers(&[])),
        ("return {map = {a = 1}}", integers(&[])),
        ("return {big_number = '12'}", integers(&[])),
        ("return {err = 'boom'}", Reply::Error("boom".into())),
        ("return redis.status_reply('OK')", Reply::Status("OK".into())),
        ("return redis.error_reply('CODE text')", Reply::Error("CODE text".into())),
        ("return redis.error_reply('-text')", Reply::Error("ERR text".into())),
        ("return 'a\\0b'", bulk("a\0b")),
        ("return ARGV", Reply::Array(vec![bulk("a1"), bulk("2")])),
        ("#!lua flags=no-writes\nreturn #KEYS", Reply::Integer(0)),
    ] {
        assert_eq!(eval(script), reply, "{script}");
    }
}

#[test]
fn replies_convert_to_lua_values() {
    for script in [
        "redis.call('ping').ok == 'PONG'",
        "redis.call('get', 'absent') == false",
        "redis.call('pttl', 'owned') / 1000 == 60",
        "redis.pcall('fail').err == 'WRONGTYPE Operation against a key'",
        "#redis.call('map') == 2",
        "redis.sha1hex('') == 'da39a3ee5e6b4b0d3255bfef95601890afd80709'",
    ] {
        assert_eq!(eval(&format!("return {script}")), Reply::Integer(1), "{script}");
    }
}

#[test]
fn number_arguments_are_formatted_as_in_redis() {
    for (number, text) in [
        ("5", "5"),
        ("10 / 2", "5"),
        ("'30000' + 1500", "31500"),
        ("0.1", "0.10000000000000001"),
        ("1e20", "1e+20"),
        ("1e-7", "9.9999999999999995e-08"),
        ("-0.5", "-0.5"),
    ] {
        assert_eq!(eval(&format!("return redis.call('echo', {number})")), bulk(text), "{number}");
    }
}

#[test]
fn binary_strings_pass_unchanged() {
    let bytes = Bytes::from_static(b"\0\xff\r\n\xc3");
    let mut seen = Vec::new();
    let mut command = |words: Vec<Bytes>| {
        seen.clone_from(&words);
        Ok(Reply::Bulk(words[1].clone()))
    };
    let script = "return redis.call(KEYS[1], ARGV[1])".into();
    let reply = run(&script, &["x".into()], std::slice::from_ref(&bytes), &mut command);
    assert_eq!(reply, Ok(Reply::Bulk(bytes.clone())));
    assert_eq!(seen, ["x".into(), bytes]);
}

#[test]
fn standard_library_matches_lua_5_1() {
    for (script, text) in [
        ("tostring(10 / 2) .. tostring(1.5) .. tostring(nil)", "51.5nil"),
        ("table.concat({1, 2, 3}, ',', 2)", "2,3"),
        ("string.format('%d %5.1f %s %u %%', 3.7, 2.25, 10 / 2, '8')", "3   2.2 5 8 %"),
        ("('hello'):sub(2, -2):upper() .. ('ab'):reverse() .. #'abc'", "ELLba3"),
        ("string.char(72, 105) .. string.byte('A') .. string.lower('X')", "Hi65x"),
        ("tostring(tonumber('ff', 16) + tonumber('0x10') + tonumber(' 1e1 '))", "281"),
        ("tostring(tonumber('12a'))", "nil"),
        ("tostring(math.max(1, '7') + math.floor(-3.7) + math.pow(2, 3))", "11"),
        ("select(2, unpack({'a', 'b', 'c'}))", "b"),
        ("tostring(table.remove({1}, 5)) .. tostring(table.remove({1}, -1))", "nilnil"),
        ("tostring((pcall(string.gmatch, nil, 'a')))", "false"),
    ] {
        assert_eq!(eval(&format!("return {script}")), bulk(text), "{script}");
    }
    let script = "local list, n = {5, 6}, 0 table.insert(list, 1, 4) table.remove(list)\n\
                  for i, value in ipairs(list) do n = n + i * value end\n\
                  for i = 1, ARGV[2] do n = n + 1 end\n\
                  return {n, #list, table.getn(list)}";
    assert_eq!(eval(script), integers(&[16, 2, 2]));
}

#[test]
fn table_functions_handle_lists_of_several_chunks() {
    for length in [255, 256, 257, 258, 512, 513, 1_000, 4_200] {
        let script = format!(
            "local t = {{}} for i = 2, {length} do t[i - 1] = i end table.insert(t, 1, 1) \
             table.insert(t, 1, 0) table.remove(t, 1) \
             return {{table.concat(t, ','), select('#', unpack(t))}}"
        );
        let numbers: Vec<String> = (1..=length).map(|number| number.to_string()).collect();
        let expected = vec![bulk(&numbers.join(",")), Reply::Integer(length)];
        assert_eq!(eval(&script), Reply::Array(expected), "{length}");
    }
}

#[test]
fn loop_from_numeric_string_counts_in_integers() {
    for (range, text) in [
        ("ARGV[2], 1, -1", ":2:1"),
        ("4 / 2, 3", ":2:3"),
        ("'0.5', 2", ":0.5:1.5"),
        ("1, 3, ARGV[2]", ":1:3"),
    ] {
        let script = format!("local s = '' for i = {range} do s = s .. ':' .. i end return s");
        assert_eq!(eval(&script), bulk(text), "{range}");
    }
    assert!(error("for i = ARGV[1], 1 do end").contains("'for' initial value"));
}

/// Known differences from Redis: Lua 5.4 has integers.
#[test]
fn integers_and_floats_follow_lua_5_4() {
    assert_eq!(eval("return 9007199254740993"), Reply::Integer(9_007_199_254_740_993));
    assert_eq!(eval("return tostring(123456789012345678)"), bulk("123456789012345678"));
    assert_eq!(eval("return 10 / 2 .. ''"), bulk("5.0"));
    assert_eq!(eval("return tonumber('inf') == nil"), Reply::Integer(1));
}

// Errors.

#[test]
fn error_messages_match_redis() {
    let fail = "WRONGTYPE Operation against a key";
    for (script, text) in [
        ("return redis.call('fail')", &*format!("{fail}, on @user_script:1.")),
        ("local x\nredis.call('fail')", &*format!("{fail}, on @user_script:2.")),
        ("return redis.pcall('fail')", fail),
        (
            "return redis.pcall()",
            "ERR Please specify at least one argument for this redis lib call",
        ),
        (
            "return redis.pcall('get', nil)",
            "ERR Lua redis lib command arguments must be strings or integers",
        ),
        ("error({err = 'MY boom'})", "MY boom, on @user_script:1."),
        ("error('boom', 0)", "ERR boom, on @user_script:1."),
        ("error()", "ERR nil, on @user_script:1."),
        ("redis.sha1hex()", "ERR wrong number of arguments, on @user_script:1."),
        ("return redis.error_reply()", "ERR wrong number or type of arguments"),
        (
            "return 1 +",
            "ERR Error compiling script (new function): user_script:1: unexpected symbol near '<eof>'",
        ),
    ] {
        assert_eq!(error(script), text, "{script}");
    }
    for (script, text) in [
        ("return x", "Script attempted to access nonexistent global variable 'x'"),
        ("x = 1", "Attempt to modify a readonly table"),
        ("error('boom')", "boom"),
        ("assert(false)", "assertion failed!"),
        ("return assert(nil, 'no')", "no"),
        ("local x x.y = 1", "attempt to index local 'x' (a nil value)"),
        ("redis.nothing()", "attempt to call field 'nothing' (a nil value)"),
        (
            "local x = redis.call('get', 'absent') + '5'",
            "attempt to perform arithmetic on a boolean value",
        ),
        ("local x = 'a' + 1", "attempt to perform arithmetic on a string value"),
        ("local x = 'a' < 1", "attempt to compare string with number"),
        ("ipairs(nil)", "bad argument #1 to 'ipairs' (table expected, got nil)"),
        ("string.format('%d', 'x')", "bad argument #2 to 'format' (number expected, got string)"),
    ] {
        assert_eq!(
            error(script),
            format!("ERR user_script:1: {text}, on @user_script:1."),
            "{script}"
        );
    }
}

#[test]
fn pcall_returns_error_as_string() {
    for (action, text) in [
        ("redis.call, 'fail'", "WRONGTYPE Operation against a key"),
        ("error, {err = 'a b'}", "a b"),
        ("function() error('x') end", "user_script:1: x"),
        (
            "function() local x = nil; x() end",
            "user_script:1: attempt to call local 'x' (a nil value)",
        ),
    ] {
        let script = format!("local done, text = pcall({action}) return {{done, text}}");
        assert_eq!(eval(&script), Reply::Array(vec![Reply::Nil, bulk(text)]), "{action}");
    }
}

#[test]
fn check_compiles_without_running() {
    assert_eq!(check(&"error('never')".into()), Ok(()));
    let rejection =
        "ERR Error compiling script (new function): user_script:2: '<eof>' expected near 'end'";
    assert_eq!(check(&"return 1\nend".into()), Err(Reply::Error(rejection.into())));
    assert_eq!(check(&" ".repeat(SOURCE_BYTES_MAX).into()), Ok(()));
    assert!(check(&" ".repeat(SOURCE_BYTES_MAX + 1).into()).is_err());
}

#[test]
fn digest_matches_script_load() {
    assert_eq!(digest(b"return 1"), "e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
}

// Aborts that a script cannot prevent.

#[test]
fn aborted_script_runs_no_further_command() {
    for script in [
        "redis.call('get', 'x') return 1",
        "pcall(redis.call, 'get', 'x') return redis.call('set', 'x', 1)",
        "while true do pcall(function() return redis.pcall('get', 'x') end) end",
    ] {
        let mut calls = 0;
        let stopped = run(&script.into(), &[], &[], &mut |_| {
            calls += 1;
            Err(KeyNotLoaded(None))
        });
        assert_eq!((stopped, calls), (Err(KeyNotLoaded(None)), 1), "{script}");
        assert_eq!(eval("return #ARGV"), Reply::Integer(2));
    }
}

#[test]
fn hostile_scripts_are_aborted_without_affecting_next() {
    let nothing = "local s = '\\0' for i = 1, 18 do s = s .. s end";
    let long = "local s = 'x' for i = 1, 18 do s = s .. s end";
    let many = format!("{long} local t = {{}} for i = 1, 900 do t[i] = s end");
    for (script, end) in [
        ("while true do end", "aborted after"),
        ("while true do pcall(function() while true do end end) end", "aborted after"),
        ("while true do redis.call('ping') end", "aborted after"),
        ("local function f() return f() end f()", "aborted after"),
        (&*format!("{nothing} while true do local x = s < s end"), "aborted after"),
        (&*format!("{long} while true do s:upper() end"), "aborted after"),
        ("local s = 'x' while true do s = s .. s end", "out of memory"),
        ("local s = 'x' while true do pcall(function() s = s .. s end) end", "out of memory"),
        ("local t = {} while true do t[#t + 1] = {} end", "out of memory"),
        ("local function f() return 1 + f() end f()", "out of memory"),
        ("return unpack({}, 1, 1e6)", "too many results to unpack"),
        ("return string.format('%99999d', 1)", "invalid conversion"),
        ("return ('x'):rep(1e9)", "attempt to call method 'rep' (a nil value)"),
        ("local t = {} t[1] = t return t", "too large"),
        ("local t = {} for i = 1, 15 do t = {t, t, t, t} end return t", "too large"),
        (&*format!("{many} return t"), "too large"),
        (&*format!("{many} for i = 1, 900 do t[i] = {{err = s}} end return t"), "too large"),
        (&*format!("{many} return redis.call(unpack(t))"), "command in the script is too long"),
        (&*format!("return {}1{}", "(".repeat(8_000), ")".repeat(8_000)), "C stack overflow"),
        ("error(redis)", "unknown error"),
    ] {
        let text = error(script);
        // On a slow host, the CPU limit may be reached before the expected limit.
        assert!(text.contains(end) || text.contains("aborted after"), "{script:.99}: {text}");
        assert_eq!(eval("return #ARGV"), Reply::Integer(2), "after {script:.99}");
    }
}

#[test]
fn script_cannot_modify_shared_environment() {
    for script in [
        "string.len = nil",
        "redis.call = nil",
        "_G.ARGV = nil",
        "table.insert(redis, 1)",
        "function tostring() end",
        "_ENV = {}",
        "getmetatable('').__index = nil",
        "setmetatable(redis, nil)",
        "rawset(redis, 'call', nil)",
        "load('x = 1')()",
        "coroutine.wrap(redis.call)()",
    ] {
        error(script);
    }
    // A script may change KEYS, ARGV and a local `_ENV`, but the changes do not outlive its run.
    assert_eq!(eval("KEYS.x, ARGV[1] = 1, 2 local _ENV = {} x = 1 return x"), Reply::Integer(1));
    let reply = eval("return {ARGV[1], #('ab'), tostring(redis.call('ping').ok), KEYS.x}");
    assert_eq!(reply, Reply::Array(vec![bulk("a1"), Reply::Integer(2), bulk("PONG")]));
}

#[test]
fn cjson_decodes_and_encodes_lock_values() {
    let mut store = Store::new();
    store.run(&["set", "lease", r#"{"id":"a/b","ends":1,"of":["x",2.5],"by":null}"#]);
    let renew = "local lease = cjson.decode(redis.call('get', 'lease')) lease.ends = ARGV[1] \
                 return {lease.id, lease.of[2] * 2, lease.by == cjson.null, cjson.encode(lease.of), \
                 cjson.encode({ends = lease.ends})}";
    let expected = [
        bulk("a/b"),
        Reply::Integer(5),
        Reply::Integer(1),
        bulk(r#"["x",2.5]"#),
        bulk(r#"{"ends":"a1"}"#),
    ];
    assert_eq!(store.eval(renew, &[], &["a1"]), Reply::Array(expected.into()));
    let nested = eval("return cjson.encode({'a/b', {}, {[3] = true}})");
    assert_eq!(nested, bulk(r#"["a\/b",{},[null,null,true]]"#));
    for (script, why) in [
        ("return cjson.decode('{')", "invalid JSON"),
        ("return cjson.encode(redis.call)", "type not supported"),
        ("local t = {} t[1] = t return cjson.encode(t)", "excessive depth"),
        ("return cjson.encode({[99] = 1})", "sparse"),
        ("return cjson.encode({[{}] = 1})", "must be a number or string"),
        ("return cjson.encode()", "expected 1 argument"),
    ] {
        let text = error(script);
        assert!(text.contains(why), "{script}: {text}");
    }
    assert_eq!(eval("return pcall(cjson.decode, 'x') and 1 or 2"), Reply::Integer(2));
}

#[test]
fn struct_packs_and_unpacks_permit() {
    let packed = "struct.pack('Bc0I', 3, 'abc', ARGV[2])";
    assert_eq!(eval(&format!("return {packed}")), bulk("\u{3}abc\u{2}\0\0\0"));
    let parts = eval(&format!("return {{struct.unpack('Bc0I', {packed})}}"));
    assert_eq!(parts, Reply::Array(vec![bulk("abc"), Reply::Integer(2), Reply::Integer(9)]));
    assert_eq!(eval("return {struct.unpack('>Hsx', struct.pack('>Hsx', 258, 'a'))}"), {
        Reply::Array(vec![Reply::Integer(258), bulk("a"), Reply::Integer(6)])
    });
    for (script, why) in [
        ("return struct.pack('Q', 1)", "invalid format option"),
        ("return struct.unpack('I', 'ab')", "data string too short"),
        ("return struct.pack('I', 'x')", "number expected"),
        ("return struct.unpack('c0', 'ab')", "needs a previous size"),
        ("return struct.pack('c9', 'ab')", "string too short"),
    ] {
        let text = error(script);
        assert!(text.contains(why), "{script}: {text}");
    }
}
