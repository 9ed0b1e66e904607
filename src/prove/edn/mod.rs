//! Writes a history in Jepsen's EDN format, so that Jepsen's checkers can read it. There is one map
//! per line for each invocation and completion, in time order.
//!
//! As in Jepsen, a process has one operation in flight, and is retired when an operation completes
//! as `:info` (unknown outcome). Its client then continues under a new process number. Faults are
//! `:info` lines of the process `:nemesis`. After Jepsen's standard keys come additional ones for
//! the lock modes, request, session and TTL.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use crate::history::{Call, Mode, Operation, Outcome, Records, Response};

/// One line of the EDN history, before sorting assigns its `:index` and `:process`.
struct Line {
    at: Duration,
    client: Option<u64>,
    ends_process: bool,
    text: String,
}

/// Formats a history as EDN.
pub fn history(records: &Records) -> String {
    let mut lines: Vec<Line> = Vec::new();
    for operation in &records.operations {
        lines.push(invocation(operation));
        lines.push(completion(operation));
    }
    for fault in &records.faults {
        for (at, function) in [(fault.started_at, "start"), (fault.ended_at, "stop")] {
            let text = format!(":type :info, :f :{function}, :value {}", quoted(&fault.what));
            lines.push(Line { at, client: None, ends_process: false, text });
        }
    }
    // The sort is stable, so an invocation stays before a completion with the same time.
    lines.sort_by_key(|line| line.at);
    let clients = records.operations.iter().map(|operation| operation.client + 1).max();
    let clients = clients.unwrap_or(0);
    let mut processes: BTreeMap<u64, u64> = BTreeMap::new();
    let mut text = String::new();
    for (index, line) in lines.iter().enumerate() {
        let process = line.client.map(|client| *processes.entry(client).or_insert(client));
        let named = process.map_or(":nemesis".to_owned(), |process| process.to_string());
        let nanos = line.at.as_nanos();
        let _infallible =
            writeln!(text, "{{:index {index}, :process {named}, {}, :time {nanos}}}", line.text);
        if let (Some(client), Some(process), true) = (line.client, process, line.ends_process) {
            processes.insert(client, process + clients);
        }
    }
    text
}

fn invocation(operation: &Operation) -> Line {
    let text = format!(
        ":type :invoke, :f :{}, :value {}{}",
        operation.kind(),
        subject(&operation.call, None),
        details(&operation.call)
    );
    Line { at: operation.called_at, client: Some(operation.client), ends_process: false, text }
}

fn completion(operation: &Operation) -> Line {
    let (kind, response, error) = match &operation.outcome {
        Outcome::Ok(response) => ("ok", Some(response), String::new()),
        Outcome::Failed(rejection) => {
            ("fail", None, format!(", :error :{}", keyword(&rejection.kind)))
        }
        Outcome::Unknown(why) => ("info", None, format!(", :error {}", quoted(why))),
    };
    let text = format!(
        ":type :{kind}, :f :{}, :value {}{}{error}",
        operation.kind(),
        subject(&operation.call, response),
        details(&operation.call)
    );
    let ends_process = matches!(operation.outcome, Outcome::Unknown(_));
    Line { at: operation.returned_at, client: Some(operation.client), ends_process, text }
}

/// Formats `:value` as `[lock value]`, Jepsen's convention for independent keys. A multi-lock
/// operation has a list of such pairs.
fn subject(call: &Call, response: Option<&Response>) -> String {
    let pair = |lock: &str, value: Option<u64>| format!("[{} {}]", quoted(lock), number(value));
    match (call, response) {
        (Call::Acquire { lock_requests, .. }, response) => {
            let tokens = if let Some(Response::Granted { tokens, .. }) = response {
                tokens.as_slice()
            } else {
                &[]
            };
            let pairs: Vec<String> = lock_requests
                .iter()
                .enumerate()
                .map(|(at, lock_request)| pair(&lock_request.lock, tokens.get(at).copied()))
                .collect();
            if let [only] = pairs.as_slice() {
                only.clone()
            } else {
                format!("[{}]", pairs.join(" "))
            }
        }
        (Call::Read { lock }, Some(Response::LockState(seen))) => {
            let holders: Vec<String> =
                seen.holders.iter().map(|(token, _)| token.to_string()).collect();
            format!("[{} [{}]]", quoted(lock), holders.join(" "))
        }
        (Call::GetValue { lock }, Some(Response::Value(value))) => {
            pair(lock, value.map(|(value, _)| value))
        }
        (Call::SetValue { lock, value, .. }, _) => pair(lock, Some(*value)),
        (Call::Fence { lock, token }, _) => pair(lock, Some(*token)),
        (
            Call::Renew { lock, .. }
            | Call::Release { lock, .. }
            | Call::Read { lock }
            | Call::GetValue { lock },
            _,
        ) => pair(lock, None),
        (
            Call::OpenSession { session, .. }
            | Call::RenewSession { session, .. }
            | Call::CloseSession { session },
            _,
        ) => number(Some(*session)),
    }
}

fn details(call: &Call) -> String {
    match call {
        Call::Acquire { request, lock_requests, wait_ms, ttl_ms, session } => {
            let modes: Vec<String> =
                lock_requests.iter().map(|lock_request| mode(lock_request.mode)).collect();
            format!(
                ", :request {request}, :modes [{}], :wait-ms {wait_ms}, :ttl-ms {}, :session {}",
                modes.join(" "),
                number(*ttl_ms),
                number(*session)
            )
        }
        Call::Renew { request, ttl_ms, .. } => format!(", :request {request}, :ttl-ms {ttl_ms}"),
        Call::Release { request, .. } | Call::SetValue { request, .. } => {
            format!(", :request {request}")
        }
        Call::OpenSession { ttl_ms, .. } | Call::RenewSession { ttl_ms, .. } => {
            format!(", :ttl-ms {ttl_ms}")
        }
        Call::CloseSession { .. }
        | Call::Read { .. }
        | Call::Fence { .. }
        | Call::GetValue { .. } => String::new(),
    }
}

fn mode(mode: Mode) -> String {
    match mode {
        Mode::Exclusive => ":exclusive".to_owned(),
        Mode::Shared => ":shared".to_owned(),
        Mode::Permits { count, limit } => format!("[:permits {count} {limit}]"),
    }
}

fn number(value: Option<u64>) -> String {
    value.map_or("nil".to_owned(), |value| value.to_string())
}

/// Formats an EDN string literal.
fn quoted(text: &str) -> String {
    let mut quoted = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            '\n' => quoted.push_str("\\n"),
            c if c.is_control() => quoted.push(' '),
            c => quoted.push(c),
        }
    }
    quoted + "\""
}

/// Replaces characters that a keyword may not contain.
fn keyword(text: &str) -> String {
    let plain = |c: char| if c.is_ascii_alphanumeric() { c } else { '-' };
    let word: String = text.chars().map(plain).collect();
    if word.is_empty() { "refused".to_owned() } else { word }
}
