//! `oarlock watch`: streams lock events.
//!
//! The client resumes a broken stream, at another node if necessary. If that node no longer has the
//! events in between, the command prints a gap and continues. With `--output json`, each line is one
//! event as the API sends it.

use std::fmt::Write as _;

use clap::Args;
use oarlock_client::stream::Only;
use oarlock_client::{ClientError, StreamEvent};
use serde_json::json;

use crate::cli::cluster::global_args::GlobalArgs;
use crate::cli::flags::parsers;
use crate::cli::output::escape::{escape_line, partial_view_note};
use crate::cli::output::time_format::{Clock, compact};
use crate::cli::{CliError, is_stdout_broken, note, stop_signal};

/// Stream lock events
///
/// Each line begins with the local time of the event. With `--output json`, each line is one event in
/// the format of the HTTP API.
///
/// Example: oarlock watch deploy/
#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    /// Watch only locks whose names start with this prefix
    #[arg(default_value = "", hide_default_value = true, value_parser = parsers::prefix)]
    prefix: String,
    /// Start at this revision, if the node still retains it [default: new events only]
    #[arg(long, value_name = "REVISION")]
    from_revision: Option<u64>,
    /// Exit after N events
    #[arg(long, value_name = "N")]
    count: Option<u64>,
}

/// Prints the events under a prefix, until a signal or until `--count` events are printed.
pub(crate) async fn run(globals: &GlobalArgs, args: WatchArgs) -> Result<(), CliError> {
    let client = globals.client();
    let mut events = client.watch(&args.prefix, args.from_revision);
    let stopped = stop_signal();
    tokio::pin!(stopped);

    let mut printed_count = 0;
    let mut has_started = false;
    while args.count.is_none_or(|count| printed_count < count) {
        let result = tokio::select! {
            () = &mut stopped => return Ok(()),
            result = events.next() => result,
        };

        // A node that has restarted has no earlier events. That is an error only if it affects
        // `--from-revision`, before any node has accepted the watch.
        has_started |= events.revision().is_some();
        let event = match result {
            Err(ClientError::Refused(problem))
                if has_started && problem.kind == "revision-gone" =>
            {
                // Resume at the oldest event that the node has, and tell the reader of the gap.
                events = client.watch(&args.prefix, problem.oldest_revision);
                let data = json!({ "oldest_revision": problem.oldest_revision });
                StreamEvent { kind: "gap".to_owned(), revision: None, data }
            }
            result => result?,
        };

        // This is no lock event. It lists the prefixes to which the caller's permissions restrict
        // the stream, so it goes to stderr and does not count.
        if event.kind == "only" {
            let prefixes = serde_json::from_value(event.data).map(|Only { only }| only);
            note(partial_view_note(&prefixes.unwrap_or_default()).trim_end());
            continue;
        }

        globals.show(&event.data, |_| {
            format!("{}  {}", format_time(&event, &Clock::local()), format_event(&event))
        });
        printed_count += 1;

        // A reader such as `head` has exited, and the stream would never end by itself.
        if is_stdout_broken() {
            return Ok(());
        }
    }
    Ok(())
}

/// Formats the time of an event. A gap has none, and uses the current time.
fn format_time(event: &StreamEvent, clock: &Clock) -> String {
    let time = event.data["at"].as_str().and_then(|text| text.parse().ok());
    clock.stamp(time.unwrap_or_else(|| clock.now()))
}

/// Formats an event as one line, with the fields that it has.
fn format_event(event: &StreamEvent) -> String {
    let data = &event.data;
    // A gap is no lock event: the node has discarded events that this watch has not read.
    if event.kind == "gap" {
        let oldest = &data["oldest_revision"];
        return format!(
            "missed the events before revision {oldest}; `oarlock list` shows the current state\n"
        );
    }

    let lock = data["lock"].as_str().unwrap_or_default();
    let mut line = format!("{:<16} {lock:<32}", event.kind);
    for (field, label) in [("token", "token"), ("queue_length", "waiting")] {
        if let Some(number) = data[field].as_u64() {
            let _ = write!(line, "  {label} {number}");
        }
    }
    for (field, label) in [("held_ms", "held"), ("ends_in_ms", "ends in")] {
        if let Some(duration_ms) = data[field].as_u64() {
            let _ = write!(line, "  {label} {}", compact(duration_ms));
        }
    }
    for field in ["as", "owner", "how", "result", "reason"] {
        let text = data[field].as_str().unwrap_or_default();
        if !text.is_empty() {
            let _ = write!(line, "  {field} {text}");
        }
    }

    // A line break in another client's text could otherwise imitate a further event.
    format!("{}\n", escape_line(line.trim_end()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::output::time_format::tests::berlin;

    #[test]
    fn event_time_falls_back_to_current_time() {
        let event = |data| StreamEvent { kind: "granted".to_owned(), revision: Some(7), data };
        let old = event(json!({ "at": "2026-12-21T08:00:05.123Z" }));
        assert_eq!(format_time(&old, &berlin()), "2026-12-21 09:00:05");
        assert_eq!(format_time(&event(json!({})), &berlin()), "2026-12-22 12:44:03");
    }

    #[test]
    fn event_is_one_line_and_gap_has_advice() {
        let event = |kind: &str, data: &str| StreamEvent {
            kind: kind.to_owned(),
            revision: Some(7),
            data: serde_json::from_str(data).expect("the JSON parses"),
        };
        let granted = format_event(&event("granted", r#"{"lock":"a","token":5,"owner":"me"}"#));
        assert!(granted.starts_with("granted") && granted.ends_with("  token 5  owner me\n"));
        let ended = format_event(&event("released", r#"{"lock":"a","token":5,"held_ms":61000}"#));
        assert!(ended.ends_with("  token 5  held 1m 1s\n"), "{ended}");
        let frozen = format_event(&event("frozen", r#"{"lock":"a","reason":"b\ngranted c"}"#));
        assert!(frozen.ends_with("  reason b\\ngranted c\n"), "{frozen}");
        assert!(format_event(&event("gap", r#"{"oldest_revision":9}"#)).contains("oarlock list"));
    }
}
