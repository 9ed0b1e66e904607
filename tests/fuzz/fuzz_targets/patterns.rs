//! Fuzzes the string searches of scripts. Each must be aborted, or return the same results and
//! errors as Lua's own. The input has four lines: a text, a pattern, a replacement and a position.

use mlua::{Lua, LuaString};

use super::redis::run_connections;
use super::scripts::command;

const ALL_SEARCHES: &str =
    include_str!("../../../src/protocols/redis/script/tests/all_searches.lua");

pub(crate) fn run(data: &[u8]) {
    let mut lines = data.splitn(4, |byte| *byte == b'\n');
    let arguments = [(); 4].map(|()| lines.next().unwrap_or_default());

    let eval =
        [[b"EVAL".as_slice(), ALL_SEARCHES.as_bytes(), b"0"].as_slice(), &arguments].concat();
    let received = run_connections(&[&command(&eval)]).remove(0);
    if received.starts_with(b"-ERR script aborted") {
        // Lua's own search might never end.
        return;
    }

    let lua = Lua::new();
    let strings =
        arguments.map(|argument| lua.create_string(argument).expect("the string is created"));
    lua.globals().set("ARGV", strings).expect("the global is set");
    let result: LuaString =
        lua.load(ALL_SEARCHES).set_name("=user_script").eval().expect("the script finishes");
    let result_bytes = result.as_bytes();
    let expected =
        [format!("${}\r\n", result_bytes.len()).as_bytes(), &result_bytes, b"\r\n"].concat();
    assert_eq!(received.escape_ascii().to_string(), expected.escape_ascii().to_string());
}
