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

use crate::history::{Call, LockClaim, Mode, Operation, Outcome, Records, Response};

/// One line of the EDN history, before sorting assigns its `:index` and `:process`.
struct Line {
    at: Duration,
    /// `None` for a line of the nemesis.
    client: Option<u64>,
    ends_process: bool,
    text: String,
}

/// Formats a history as EDN.
pub fn history(records: &Records) -> String {
    // A client's first process has the client's number. Adding `client_count` for each further
    // process keeps the numbers of all clients distinct.
    let client_count =
        records.operations.iter().map(|operation| operation.client + 1).max().unwrap_or(0);
    let mut process_by_client: BTreeMap<u64, u64> = BTreeMap::new();

    let mut edn = String::new();
    for (index, line) in sorted_lines(records).iter().enumerate() {
        let process = if let Some(client) = line.client {
            let current_process = process_by_client.entry(client).or_insert(client);
            let process = current_process.to_string();
            if line.ends_process {
                *current_process += client_count;
            }
            process
        } else {
            ":nemesis".to_owned()
        };

        let nanos = line.at.as_nanos();
        let _infallible =
            writeln!(edn, "{{:index {index}, :process {process}, {}, :time {nanos}}}", line.text);
    }
    edn
}

/// The start and end of each operation and fault, in time order.
fn sorted_lines(records: &Records) -> Vec<Line> {
    let mut lines = Vec::new();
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
    lines
}

fn invocation(operation: &Operation) -> Line {
    let text = format!(
        ":type :invoke, :f :{}, :value {}{}",
        operation.kind(),
        value_field(&operation.call, None),
        details(&operation.call)
    );
    Line { at: operation.called_at, client: Some(operation.client), ends_process: false, text }
}

fn completion(operation: &Operation) -> Line {
    let (line_type, response, error) = match &operation.outcome {
        Outcome::Ok(response) => ("ok", Some(response), String::new()),
        Outcome::Failed(rejection) => {
            ("fail", None, format!(", :error :{}", keyword(&rejection.kind)))
        }
        Outcome::Unknown(reason) => ("info", None, format!(", :error {}", quoted(reason))),
    };
    let text = format!(
        ":type :{line_type}, :f :{}, :value {}{}{error}",
        operation.kind(),
        value_field(&operation.call, response),
        details(&operation.call)
    );

    // The operation may still take effect, so for Jepsen its process never becomes idle again.
    let ends_process = operation.outcome.is_unknown();
    Line { at: operation.returned_at, client: Some(operation.client), ends_process, text }
}

/// Formats `:value` as `[lock value]`, Jepsen's convention for independent keys. `response` is
/// `None` for an invocation, and for an operation that did not succeed.
fn value_field(call: &Call, response: Option<&Response>) -> String {
    match (call, response) {
        (Call::Acquire { lock_requests, .. }, Some(Response::Granted { tokens, .. })) => {
            locks_with_tokens(lock_requests, tokens)
        }
        (Call::Acquire { lock_requests, .. }, _) => locks_with_tokens(lock_requests, &[]),
        (Call::Read { lock }, Some(Response::LockState(state))) => {
            let tokens: Vec<String> =
                state.holders.iter().map(|(token, _)| token.to_string()).collect();
            format!("[{} [{}]]", quoted(lock), tokens.join(" "))
        }
        (Call::GetValue { lock }, Some(Response::Value(value_and_token))) => {
            pair(lock, value_and_token.map(|(value, _)| value))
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
        // A session belongs to no lock, so its number is the whole value.
        (
            Call::OpenSession { session, .. }
            | Call::RenewSession { session, .. }
            | Call::CloseSession { session },
            _,
        ) => session.to_string(),
    }
}

/// Pairs each lock of an acquire with its token, or with `nil` if `tokens` has none. A multi-lock
/// request has a list of such pairs.
fn locks_with_tokens(lock_requests: &[LockClaim], tokens: &[u64]) -> String {
    let mut pairs = Vec::new();
    for (index, lock_request) in lock_requests.iter().enumerate() {
        pairs.push(pair(&lock_request.lock, tokens.get(index).copied()));
    }

    match pairs.as_slice() {
        [only_pair] => only_pair.clone(),
        _ => format!("[{}]", pairs.join(" ")),
    }
}

fn pair(lock: &str, value: Option<u64>) -> String {
    format!("[{} {}]", quoted(lock), number(value))
}

/// Formats the keys that follow Jepsen's standard ones, each with a leading comma.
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
    if text.is_empty() {
        return "refused".to_owned();
    }
    text.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '-' }).collect()
}
