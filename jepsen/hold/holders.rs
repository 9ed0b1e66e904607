//! The lock holders: a command under `oarlock run`, and clients that use the guard of the Rust
//! client.

use std::env;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use oarlock_client::{Client, ClientError, Identity, LockGuard, Options};
use oarlock_jepsen::random::Chance;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::fenced_counter::Store;

/// The file to which running commands write their tokens.
pub(super) const JOURNAL: &str = "journal";
/// The counter of the commands.
pub(super) const COMMANDS: &str = "commands";
/// The locks of the clients, and their counters.
pub(super) const LOCKS: [&str; 4] = ["a", "b", "c", "d"];

/// How long a command runs if nothing stops it.
const COMMAND_LENGTH: Duration = Duration::from_secs(8);
/// Pause between two entries of a command, or between two critical sections of a client.
const PAUSE: Duration = Duration::from_millis(2);
/// Clients of one process.
const CLIENTS: u64 = 4;
/// TTL of the clients' locks. Short, so that faults last longer.
const TTL: Duration = Duration::from_secs(2);
/// The most critical sections of a client in one grant.
const SECTIONS_MAX: u64 = 50;

/// A command under `oarlock run`.
#[derive(Debug, Args)]
pub(crate) struct Command {
    /// Directory of the journal and the counters
    dir: PathBuf,
}

impl Command {
    /// Notes its token again and again, whether or not another command does so, and counts.
    pub(crate) async fn work(&self) -> Result<String, String> {
        let failed = |error: std::io::Error| format!("{}: {error}", self.dir.display());
        // Below a second `oarlock run`, the token of the first one stands in another variable.
        let token = env::var("HOLD_TOKEN").or_else(|_| env::var("OARLOCK_TOKEN")).ok();
        let token: u64 = token.and_then(|token| token.parse().ok()).ok_or("there is no token")?;
        let journal = File::options().create(true).append(true).open(self.dir.join(JOURNAL));
        let (mut journal, store) =
            (journal.map_err(failed)?, Store::open(&self.dir, COMMANDS).map_err(failed)?);
        let began = Instant::now();
        while began.elapsed() < COMMAND_LENGTH {
            journal.write_all(format!("{token}\n").as_bytes()).map_err(failed)?;
            store.count(token).await.map_err(failed)?;
            sleep(PAUSE).await;
        }
        Ok(String::new())
    }
}

/// Clients that take the same few locks in turn.
#[derive(Debug, Args)]
pub(crate) struct Clients {
    /// Directory of the counters
    dir: PathBuf,
    /// Which locks they take, and when
    #[arg(long)]
    seed: u64,
    /// Addresses of the nodes
    #[arg(long, value_delimiter = ',')]
    endpoints: Vec<String>,
}

impl Clients {
    /// Works until a client fails for a reason that no fault explains.
    pub(crate) async fn work(&self) -> Result<String, String> {
        let mut clients = JoinSet::new();
        for number in 0..CLIENTS {
            let identity = identity().ok_or("there is no access token")?.renewed_by(identity);
            let endpoints = self.endpoints.clone();
            let options = Options { endpoints, identity, ..Options::default() };
            let chance = Chance::new(self.seed * CLIENTS + number);
            clients.spawn(take_turns(Client::new(options), self.dir.clone(), chance));
        }
        let first = clients.join_next().await;
        Err(first.map_or_else(String::new, |ended| match ended {
            Ok(why) => why,
            Err(error) => error.to_string(),
        }))
    }
}

/// Who the clients are, as the file says now.
fn identity() -> Option<Identity> {
    let token = fs::read_to_string(env::var_os("OARLOCK_TOKEN_FILE")?).ok()?;
    Identity::default().with_token(&token).ok()
}

async fn take_turns(client: Client, dir: PathBuf, mut chance: Chance) -> String {
    loop {
        let name = LOCKS[usize::try_from(chance.below(LOCKS.len() as u64)).unwrap_or(0)];
        let lock = client.lock(format!("sections/{name}")).ttl(TTL).wait(Duration::from_mins(1));
        match lock.acquire().await {
            Ok(lock) => {
                if let Err(error) = sections(&lock, &dir, name, &mut chance).await {
                    return format!("the counter {name}: {error}");
                }
                // If the release is lost, the lease expires.
                let _released = lock.release().await;
            }
            Err(ClientError::Refused(problem)) if problem.kind != "wait-timeout" => {
                return format!("{name} was refused: {}", problem.detail);
            }
            Err(_) => sleep(PAUSE).await,
        }
    }
}

async fn sections(
    lock: &LockGuard,
    dir: &Path,
    name: &str,
    chance: &mut Chance,
) -> std::io::Result<()> {
    let store = Store::open(dir, name)?;
    for _ in 0..=chance.below(SECTIONS_MAX) {
        if !lock.is_held() {
            break;
        }
        store.count(lock.token()).await?;
        sleep(PAUSE).await;
    }
    Ok(())
}
