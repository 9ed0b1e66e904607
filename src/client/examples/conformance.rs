//! The driver through which `tests/clients/conformance` runs its scenarios against this client.
//!
//! Reads commands from standard input and writes events to standard output, as specified in the
//! README of that suite. Each lock has a dedicated task, so commands do not block each other.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "events and errors are the product")]

use std::collections::HashMap;
use std::env;
use std::io;
use std::mem;
use std::process::ExitCode;
use std::str::FromStr;
use std::thread;
use std::time::Duration;

use oarlock_client::testing::{FakeNode, Outage};
use oarlock_client::{Client, ClientError, LockBuilder, LockGuard, Options, since_boot};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Time limit for leaving queues at exit. The cluster drops a disconnected waiter after this long
/// anyway.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);

/// An unknown command or option.
struct UsageError(String);

#[tokio::main]
async fn main() -> ExitCode {
    if env::args().nth(1).as_deref() == Some("serve-fake") {
        serve_fake(commands()).await.expect("the fake listens on loopback");
        return ExitCode::SUCCESS;
    }

    match execute(commands()).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(UsageError(text)) => {
            eprintln!(
                "unknown command or option `{text}`; see the README of the conformance suite"
            );
            ExitCode::from(2)
        }
    }
}

/// Reads standard input on a plain thread, because the runtime would wait for a pending read at
/// exit.
fn commands() -> mpsc::Receiver<String> {
    let (sender, lines) = mpsc::channel(1);
    thread::spawn(move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            // The driver has stopped, for example after `quit`.
            if sender.blocking_send(line).is_err() {
                break;
            }
        }
    });
    lines
}

/// Executes commands until `quit` or end of input, then releases all locks.
async fn execute(mut commands: mpsc::Receiver<String>) -> Result<(), UsageError> {
    // Invalid settings are reported for each command, instead of ending the driver.
    let client = client_from_env();
    let mut tasks = JoinSet::new();
    // By label. Dropping a sender makes the lock's task release it.
    let mut release_senders: HashMap<String, oneshot::Sender<()>> = HashMap::new();

    while let Some(line) = commands.recv().await {
        match line.split_whitespace().collect::<Vec<_>>().as_slice() {
            [] => {}
            ["quit"] => break,
            ["release", label] => drop(release_senders.remove(*label)),
            ["lock", label, names, options @ ..] => {
                let Some(client) = client_or_refuse(&client, label) else { continue };
                let (release_sender, release_receiver) = oneshot::channel();
                release_senders.insert((*label).to_owned(), release_sender);
                let lock = parse_lock(&client, label, names, options)?;
                tasks.spawn(hold((*label).to_owned(), lock, release_receiver));
            }
            ["inspect", label, name] => {
                let Some(client) = client_or_refuse(&client, label) else { continue };
                tasks.spawn(inspect(client, (*label).to_owned(), (*name).to_owned()));
            }
            _ => return Err(UsageError(line)),
        }
    }

    drop(release_senders);
    tasks.join_all().await;
    if let Ok(client) = client {
        // Runtime shutdown would cancel the tasks that leave queues.
        let _ = timeout(CLEANUP_TIMEOUT, client.given_back()).await;
    }
    Ok(())
}

/// Creates the client from the standard variables and `OARLOCK_DRIVER_TIMEOUT`, or returns the
/// message of the settings error.
fn client_from_env() -> Result<Client, String> {
    let mut options = Options::from_env().map_err(|error| error.to_string())?;
    if let Ok(seconds) = env::var("OARLOCK_DRIVER_TIMEOUT") {
        options.deadline = parse_seconds("OARLOCK_DRIVER_TIMEOUT", &seconds)
            .map_err(|UsageError(name)| format!("{name} is not a number of seconds"))?;
    }
    Ok(Client::new(options))
}

/// Returns the client, or reports its settings error as the result of a command.
fn client_or_refuse(client: &Result<Client, String>, label: &str) -> Option<Client> {
    match client {
        Ok(client) => Some(client.clone()),
        Err(message) => {
            println!("{label} refused settings {} {}", now(), message.replace('\n', " "));
            None
        }
    }
}

/// Serves the in-memory fake on a free loopback port until standard input closes. Each line of the
/// input selects an outage.
async fn serve_fake(mut input: mpsc::Receiver<String>) -> io::Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("listening {}", listener.local_addr()?);
    let node = FakeNode::default();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (stream, _) = accepted?;
                stream.set_nodelay(true)?;
                tokio::spawn(node.clone().serve(stream));
            }
            line = input.recv() => {
                let Some(line) = line else { return Ok(()) };
                match line.as_str() {
                    "unreachable" => node.start_outage(Outage::Unreachable),
                    "lost-requests" => node.start_outage(Outage::LostRequests),
                    "lost-responses" => node.start_outage(Outage::LostResponses),
                    _ => node.end_outage(),
                }
                println!("outage {line}");
            }
        }
    }
}

/// Parses the arguments of a `lock` command.
#[expect(clippy::disallowed_methods, reason = "`busy` stands for a callback that blocks")]
fn parse_lock(
    client: &Client,
    label: &str,
    names: &str,
    options: &[&str],
) -> Result<LockBuilder, UsageError> {
    let mut lock = client.locks(names.split(','));
    let mut permits = None;
    let mut limit = None;
    let mut busy = Duration::ZERO;
    for option in options {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        match name {
            "shared" => lock = lock.shared(),
            "ttl" => lock = lock.ttl(parse_seconds(option, value)?),
            "wait" => lock = lock.wait(parse_seconds(option, value)?),
            "busy" => busy = parse_seconds(option, value)?,
            "build" => lock = lock.build(parse_number(option, value)?),
            "max-hold" => lock = lock.max_hold(parse_seconds(option, value)?),
            "permits" => permits = Some(parse_number(option, value)?),
            "limit" => limit = Some(parse_number(option, value)?),
            _ => match name.strip_prefix("metadata.") {
                Some(key) => lock = lock.metadata(key, value),
                None => return Err(UsageError((*option).to_owned())),
            },
        }
    }
    if let (Some(permits), Some(limit)) = (permits, limit) {
        lock = lock.permits(permits, limit);
    }

    // Only the first call of the callback blocks.
    let label = label.to_owned();
    Ok(lock.on_queued(move |queued| {
        println!("{label} waiting {}", queued.place.position);
        thread::sleep(mem::take(&mut busy));
    }))
}

fn parse_number<T: FromStr>(option: &str, value: &str) -> Result<T, UsageError> {
    value.parse().map_err(|_| UsageError(option.to_owned()))
}

fn parse_seconds(option: &str, value: &str) -> Result<Duration, UsageError> {
    let seconds = parse_number(option, value)?;
    Duration::try_from_secs_f64(seconds).map_err(|_| UsageError(option.to_owned()))
}

/// Acquires a lock and holds it until it is released or lost.
async fn hold(label: String, lock: LockBuilder, mut release_receiver: oneshot::Receiver<()>) {
    // A `release` command during the wait cancels the acquire.
    let result = tokio::select! {
        result = lock.acquire() => result,
        _ = &mut release_receiver => return println!("{label} refused ended {}", now()),
    };
    let guard = match result {
        Ok(guard) => guard,
        Err(error) => return print_error(&label, &error),
    };

    let tokens: Vec<_> = guard.leases().iter().map(|lease| lease.token.to_string()).collect();
    println!("{label} held {} {}", tokens.join(","), now());

    tokio::select! {
        biased;
        loss = guard.lost() => {
            println!("{label} lost {} {}", now(), loss.to_string().replace('\n', " "));
            // The lease may still be valid. Work has stopped, so release it instead of letting it
            // expire.
            drop(guard);

            // The `release` command of a lost lock still gets its event.
            let _ = release_receiver.await;
            println!("{label} gone {}", now());
        }
        _ = &mut release_receiver => release(&label, guard).await,
    }
}

async fn release(label: &str, guard: LockGuard) {
    let was_held = guard.is_held();
    let stopped_at = now();
    let result = guard.release().await;

    // Without a response the lock expires with its TTL, but it was still held until `stopped_at`.
    let is_gone = matches!(result, Err(ClientError::Refused(_)));
    let event = if was_held && !is_gone { "released" } else { "gone" };
    println!("{label} {event} {stopped_at}");
}

async fn inspect(client: Client, label: String, name: String) {
    match client.inspect(&name, false).await {
        Ok(lock) if lock.holders.is_empty() => println!("{label} sees nobody"),
        Ok(lock) => {
            let owners: Vec<_> = lock.holders.into_iter().map(|holder| holder.owner).collect();
            println!("{label} sees {}", owners.join(","));
        }
        Err(error) => print_error(&label, &error),
    }
}

fn print_error(label: &str, error: &ClientError) {
    println!("{label} refused {} {} {}", kind(error), now(), error.to_string().replace('\n', " "));
}

/// Maps an error to its name in the driver protocol.
fn kind(error: &ClientError) -> &str {
    match error {
        ClientError::Refused(problem) if problem.kind == "lock-held" => "held",
        ClientError::Refused(problem) => &problem.kind,
        ClientError::Unreachable(_) | ClientError::Protocol(_) => "unreachable",
        ClientError::Insecure(_) => "settings",
        _ => "unknown",
    }
}

/// Milliseconds since boot, suspension included.
fn now() -> u128 {
    since_boot().as_millis()
}
