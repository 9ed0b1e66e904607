//! The lock-holding programs of the `hold` test: a command that runs under `oarlock run`, and
//! clients that use the Rust library's `LockGuard`.

use std::env;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use oarlock_client::{Client, ClientError, Identity, LockGuard, Options};
use oarlock_prove::random::Rng;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::fenced_counter::FencedCounter;

/// The file to which running commands write their tokens.
pub(super) const JOURNAL: &str = "journal";
/// Name of the counter that the commands increment.
pub(super) const COMMANDS: &str = "commands";
/// Names of the clients' locks and of the corresponding counters.
pub(super) const LOCKS: [&str; 4] = ["a", "b", "c", "d"];

/// How long a command runs if nothing stops it.
const COMMAND_LENGTH: Duration = Duration::from_secs(8);
/// Delay between two journal entries of a command, or two critical sections of a client.
pub(super) const PAUSE: Duration = Duration::from_millis(2);
/// Number of clients per process.
pub(super) const CLIENTS: u64 = 4;
/// TTL of the clients' locks. It is short, so that faults outlast a lease.
pub(super) const TTL: Duration = Duration::from_secs(2);
/// Maximum number of critical sections per grant.
pub(super) const SECTIONS_MAX: u64 = 50;

/// A command under `oarlock run`.
#[derive(Debug, Args)]
pub(crate) struct CommandArgs {
    /// Directory of the journal and the counters
    dir: PathBuf,
}

impl CommandArgs {
    /// Appends the fencing token to the journal and increments the counter in a loop. It never
    /// checks the lock, because stopping the command is the job of `oarlock run`.
    pub(crate) async fn work(&self) -> Result<String, String> {
        let failed = |error: std::io::Error| format!("{}: {error}", self.dir.display());
        // Under a nested `oarlock run`, the token of the outer lock is in `HOLD_TOKEN`.
        let token = env::var("HOLD_TOKEN").or_else(|_| env::var("OARLOCK_TOKEN")).ok();
        let token: u64 = token.and_then(|token| token.parse().ok()).ok_or("there is no token")?;
        let journal = File::options().create(true).append(true).open(self.dir.join(JOURNAL));
        let (mut journal, store) =
            (journal.map_err(failed)?, FencedCounter::open(&self.dir, COMMANDS).map_err(failed)?);
        let started = Instant::now();
        while started.elapsed() < COMMAND_LENGTH {
            journal.write_all(format!("{token}\n").as_bytes()).map_err(failed)?;
            store.count(token).await.map_err(failed)?;
            sleep(PAUSE).await;
        }
        Ok(String::new())
    }
}

/// Clients that take the same few locks in turn.
#[derive(Debug, Args)]
pub(crate) struct ClientsArgs {
    /// Directory of the counters
    dir: PathBuf,
    /// Which locks they take, and when
    #[arg(long)]
    seed: u64,
    /// Addresses of the nodes
    #[arg(long, value_delimiter = ',')]
    endpoints: Vec<String>,
}

impl ClientsArgs {
    /// Works until a client fails for a reason that no fault explains.
    pub(crate) async fn work(&self) -> Result<String, String> {
        let mut clients = JoinSet::new();
        for number in 0..CLIENTS {
            let identity = identity().ok_or("there is no access token")?.renewed_by(identity);
            let endpoints = self.endpoints.clone();
            let options = Options { endpoints, identity, ..Options::default() };
            let rng = Rng::new(self.seed * CLIENTS + number);
            clients.spawn(run_client(Client::new(options), self.dir.clone(), rng));
        }
        let first = clients.join_next().await;
        Err(first.map_or_else(String::new, |ended| match ended {
            Ok(why) => why,
            Err(error) => error.to_string(),
        }))
    }
}

/// Reads the clients' current credentials from the token file.
fn identity() -> Option<Identity> {
    let token = fs::read_to_string(env::var_os("OARLOCK_TOKEN_FILE")?).ok()?;
    Identity::default().with_token(&token).ok()
}

async fn run_client(client: Client, dir: PathBuf, mut rng: Rng) -> String {
    loop {
        let name = LOCKS[usize::try_from(rng.below(LOCKS.len() as u64)).unwrap_or(0)];
        let lock = client.lock(format!("sections/{name}")).ttl(TTL).wait(Duration::from_mins(1));
        match lock.acquire().await {
            Ok(lock) => {
                if let Err(error) = sections(&lock, &dir, name, &mut rng).await {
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

async fn sections(lock: &LockGuard, dir: &Path, name: &str, rng: &mut Rng) -> std::io::Result<()> {
    let store = FencedCounter::open(dir, name)?;
    for _ in 0..=rng.below(SECTIONS_MAX) {
        if !lock.is_held() {
            break;
        }
        store.count(lock.token()).await?;
        sleep(PAUSE).await;
    }
    Ok(())
}
