//! `oarlock-jepsen hold`: programs hold locks while the programs, their links and the nodes fail.
//!
//! ```text
//!   5 x oarlock run turns -- command    one command at a time, judged by what the commands wrote
//!   4 x 4 clients with guards, 4 locks  counters that refuse former holders lose no update
//!   2 x 4 clients in Go                 the same locks and counters, if Go is installed
//!   2 x 4 clients in TypeScript         the same, if Node is installed
//!   2 x 4 clients in Python             the same, if Python is installed
//! ```
//!
//! A guard in a stopped process cannot notice in time that its lock has ended. So the clients are
//! judged by the counters alone.

mod counter_server;
mod environment;
mod fenced_counter;
mod holders;
mod languages;
mod programs;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use oarlock_client::{Client, ClientError, Options};
use oarlock_jepsen::random::Chance;
use tokio::time::{Instant, sleep};

use crate::cluster::{Cluster, Setup};
use crate::nemesis::{self, Kind};
use crate::say;
pub(crate) use counter_server::Counters;
use environment::Surroundings;
use fenced_counter::Store;
pub(crate) use holders::{Clients, Command};
use languages::Foreign;
use programs::Programs;

/// How the commands run that take turns, each under an `oarlock run` of its own. `$OARLOCK` is the program, and `"$@"`
/// the command. Some ignore SIGTERM, so that only SIGKILL ends them early.
const COMMANDS: [&str; 5] = [
    r#"exec "$@""#,
    r#"trap '' TERM; "$@"; true"#,
    // In a process group of its own.
    r#"trap '' TERM; timeout 60 "$@""#,
    // In a session of its own.
    r#"setsid --fork --wait "$@"; true"#,
    // Under another lock, which outlives the first.
    r#"export HOLD_TOKEN="$OARLOCK_TOKEN"
       trap '' TERM; "$OARLOCK" run "inner/$OARLOCK_TOKEN" --ttl 1m -- "$@""#,
];
/// Number of processes with clients.
const PROCESSES: usize = 4;
/// Number of processes with clients in each other language.
const FOREIGN_PROCESSES: usize = 2;
/// TTL of the lock under which commands run. A command has a third of it to stop. A fifth of that
/// third remains before the lock can be granted again, as a margin for a busy machine.
const TTL: &str = "5s";
/// The lock under which commands run.
const TURNS: &str = "turns";
/// How long the next command may take to get the lock.
const PATIENCE: Duration = Duration::from_mins(2);
/// Longer than the last two lines of the journal.
const TAIL_BYTES: u64 = 64;
/// Pause between two checks.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// Expected exit codes of `oarlock run`: the command succeeded, the cluster was unreachable, or the
/// lock was lost.
const RUN_CODES: &[i32] = &[0, 69, 79, KILLED, TERMINATED];
/// SIGKILL ended the command, because its guard process was killed.
const KILLED: i32 = 137;
/// SIGTERM did so, and `timeout` below a shell told it by this code.
const TERMINATED: i32 = 143;

#[derive(Debug, Args)]
pub(crate) struct Hold {
    /// Rounds of faults, one after the other
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Which faults, and whom they hit
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// The program of nodes and wrappers; else the one beside this
    #[arg(long)]
    binary: Option<PathBuf>,
}

/// A fault of the process whose command runs and of one process with clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    /// The process reaches no node.
    CutOff,
    /// SIGSTOP.
    Suspend,
    /// SIGKILL.
    Kill,
    /// SIGKILL for the guard process of the command, and for the clients.
    KillGuard,
    /// An operator force-releases the locks with the default lock-delay.
    Force,
    /// All programs get another access token, and the former one is revoked.
    Renew,
    /// The time of day of all programs jumps by hours.
    Clock,
}

const FAULTS: [Fault; 7] = [
    Fault::CutOff,
    Fault::Renew,
    Fault::Suspend,
    Fault::Clock,
    Fault::Kill,
    Fault::KillGuard,
    Fault::Force,
];
/// The time of day jumps by less than this, forward or back.
const JUMP_HOURS: i64 = 48;
/// Faults of nodes that happen at the same time.
const NODE_FAULTS: [Option<Kind>; 4] =
    [None, Some(Kind::Kill), Some(Kind::Pause), Some(Kind::Partition)];

impl Hold {
    pub(crate) async fn measure(&self) -> Result<String, String> {
        let binary = self.binary.clone().map_or_else(crate::beside_this, Ok)?;
        let setup = Setup { proxies: true, seed: self.seed, ..Setup::of(binary.clone()) };
        let mut cluster = Cluster::start(setup).await?;
        let dir = tempfile::tempdir().map_err(|error| format!("a directory: {error}"))?;
        let foreign = languages::installed(dir.path())?;
        let endpoints = cluster.endpoints();
        let (surroundings, identity) = Surroundings::new(dir.path(), endpoints.clone()).await?;
        cluster.identity = identity.clone();
        let client = Client::new(Options { endpoints, identity, ..Options::default() });
        let mut programs = Programs::new(cluster.endpoints(), surroundings.files.clone());
        start_programs(&binary, dir.path(), &mut programs, self.seed).await?;
        start_foreign(&foreign, dir.path(), &mut programs).await?;
        let chance = Chance::new(self.seed);
        let counts = BTreeMap::new();
        let dir_path = dir.path().to_owned();
        let mut rounds =
            Rounds { dir: dir_path, cluster, programs, surroundings, client, chance, counts };
        for (number, fault) in (1..=self.rounds).zip(FAULTS.into_iter().cycle()) {
            let told = rounds.next(fault).await?;
            say(&format!("round {number} of {}: {told}", self.rounds));
        }
        rounds.until_all_wrote(&foreign).await?;
        rounds.programs.stop().await?;
        let counts: Vec<String> =
            rounds.counts.iter().map(|(fault, count)| format!("{fault:?} {count}")).collect();
        let commands = judge_commands(dir.path()).await?;
        let clients = judge_clients(dir.path()).await?;
        let languages: Vec<&str> =
            std::iter::once("Rust").chain(foreign.iter().map(|it| it.language)).collect();
        Ok(format!(
            "{} rounds ({}): {commands}; clients in {}: {clients}",
            self.rounds,
            counts.join(", "),
            languages.join(", ")
        ))
    }
}

async fn start_programs(
    binary: &Path,
    dir: &Path,
    programs: &mut Programs,
    seed: u64,
) -> Result<(), String> {
    let this = std::env::current_exe().map_err(|error| format!("find this program: {error}"))?;
    let (this, dir, binary) =
        (this.display().to_string(), dir.display().to_string(), binary.display().to_string());
    for (number, command) in COMMANDS.into_iter().enumerate() {
        let owner = number.to_string();
        let line = |endpoints: &str| {
            let variables = [format!("OARLOCK={binary}"), format!("OARLOCK_ENDPOINTS={endpoints}")];
            let mut line = vec!["env", &*variables[0], &*variables[1]];
            line.extend([&*binary, "run", TURNS, "--ttl", TTL, "--wait", "1h", "--owner", &owner]);
            line.extend(["--", "sh", "-c", command, "sh", &*this, "hold-command", &*dir]);
            line.into_iter().map(str::to_owned).collect()
        };
        programs.add(line, RUN_CODES).await?;
    }
    for number in 0..PROCESSES {
        let seed = (seed * PROCESSES as u64 + number as u64).to_string();
        let line = |endpoints: &str| {
            let line = [&*this, "hold-clients", &dir, "--seed", &seed, "--endpoints", endpoints];
            line.map(str::to_owned).into()
        };
        programs.add(line, &[]).await?;
    }
    Ok(())
}

async fn start_foreign(
    foreign: &[Foreign],
    dir: &Path,
    programs: &mut Programs,
) -> Result<(), String> {
    let this = std::env::current_exe().map_err(|error| format!("find this program: {error}"))?;
    let (this, dir) = (this.display().to_string(), dir.display().to_string());
    for Foreign { language, start } in foreign {
        for _ in 0..FOREIGN_PROCESSES {
            let line = |endpoints: &str| {
                let counters = [&*this, "hold-counters", &*dir, *language, endpoints];
                start.iter().cloned().chain(counters.map(str::to_owned)).collect()
            };
            programs.add(line, &[]).await?;
        }
    }
    Ok(())
}

struct Rounds {
    dir: PathBuf,
    cluster: Cluster,
    programs: Programs,
    surroundings: Surroundings,
    client: Client,
    chance: Chance,
    counts: BTreeMap<Fault, u32>,
}

impl Rounds {
    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.chance.below(bound as u64)).unwrap_or(0)
    }

    /// Injects faults into programs and nodes, and waits until another command runs.
    async fn next(&mut self, fault: Fault) -> Result<String, String> {
        let (token, wrapper) = self.running().await?;
        let process = COMMANDS.len() + self.below(self.programs.count() - COMMANDS.len());
        *self.counts.entry(fault).or_default() += 1;
        let mut node_fault = None;
        if let Some(kind) = NODE_FAULTS[self.below(NODE_FAULTS.len())] {
            node_fault = Some(nemesis::begin(kind, &mut self.cluster, &mut self.chance).await?);
        }
        for program in [wrapper, process] {
            match fault {
                Fault::CutOff => self.programs.cut_off(program)?,
                Fault::Suspend => self.programs.signal(program, "STOP")?,
                Fault::KillGuard if program == wrapper => self.programs.kill_guard(program)?,
                Fault::Kill | Fault::KillGuard => self.programs.signal(program, "KILL")?,
                Fault::Force | Fault::Renew | Fault::Clock => {}
            }
        }
        let mut told = format!("{fault:?}");
        if let Some(mut active) = node_fault {
            sleep(Duration::from_secs(2)).await;
            nemesis::end(&mut active, &mut self.cluster, false).await?;
            told = format!("{told}, {}", active.what);
        }
        match fault {
            Fault::Force => self.force_out(token).await?,
            Fault::Renew => self.surroundings.renew_token().await?,
            Fault::Clock => {
                let hours = self.chance.below(2 * JUMP_HOURS.unsigned_abs());
                self.surroundings.shift_clock(hours.cast_signed() - JUMP_HOURS)?;
            }
            _ => {}
        }
        let began = Instant::now();
        self.until_another_runs(token).await?;
        for program in [wrapper, process] {
            self.programs.signal(program, "CONT")?;
        }
        self.programs.heal();
        self.cluster.wait_ready().await?;
        Ok(format!("{told}; another command ran after {:.1?}", began.elapsed()))
    }

    /// The token of the running command, and the number of its wrapper.
    async fn running(&mut self) -> Result<(u64, usize), String> {
        let until = Instant::now() + PATIENCE;
        while Instant::now() < until {
            self.programs.tend()?;
            let lock = self.client.inspect(TURNS, false).await;
            let holder = lock.ok().and_then(|lock| lock.holders.into_iter().next());
            if let Some(holder) = holder
                && let Ok(wrapper) = holder.owner.parse()
                && last_token(&self.dir) == Some(holder.token)
            {
                return Ok((holder.token, wrapper));
            }
            sleep(LOOK_EVERY).await;
        }
        Err("waited in vain for a command to run".to_owned())
    }

    async fn until_another_runs(&mut self, token: u64) -> Result<(), String> {
        let until = Instant::now() + PATIENCE;
        while last_token(&self.dir).is_none_or(|last| last <= token) {
            if Instant::now() > until {
                let lock = self.client.inspect(TURNS, false).await;
                return Err(format!("waited in vain for a command after token {token}: {lock:?}"));
            }
            self.programs.tend()?;
            sleep(LOOK_EVERY).await;
        }
        Ok(())
    }

    /// Waits until a program in each language has held a lock.
    async fn until_all_wrote(&mut self, foreign: &[Foreign]) -> Result<(), String> {
        let until = Instant::now() + PATIENCE;
        for Foreign { language, .. } in foreign {
            while !counter_server::evidence(&self.dir, language).exists() {
                if Instant::now() > until {
                    return Err(format!("waited in vain for a holder in {language}"));
                }
                self.programs.tend()?;
                sleep(LOOK_EVERY).await;
            }
        }
        Ok(())
    }

    async fn force_out(&self, token: u64) -> Result<(), String> {
        let force = |name, token| self.client.force_release(name, token, "a round of faults", None);
        let until = Instant::now() + PATIENCE;
        // A force release by token is safe to repeat, because it spares later holders.
        while let Err(error) = force(TURNS, Some(token)).await {
            if matches!(error, ClientError::Refused(_)) || Instant::now() > until {
                return Err(format!("force {TURNS}: {error}"));
            }
        }
        for name in ["sections/a", "sections/b"] {
            // A force release of all holders is not safe to repeat, so it is sent once. Its reply
            // may be lost with a leader.
            let _may_be_lost = force(name, None).await;
        }
        Ok(())
    }
}

/// The last token in the journal.
fn last_token(dir: &Path) -> Option<u64> {
    let mut journal = File::open(dir.join(holders::JOURNAL)).ok()?;
    let length = journal.metadata().ok()?.len();
    journal.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES))).ok()?;
    let mut tail = String::new();
    journal.read_to_string(&mut tail).ok()?;
    let whole = &tail[..tail.rfind('\n')?];
    whole.rsplit('\n').next()?.parse().ok()
}

/// Returns the number of commands. Fails if a command wrote its token after a later one had
/// started.
fn one_at_a_time(journal: &str) -> Result<usize, String> {
    let (mut last, mut commands) = (0, 0);
    for line in journal.lines() {
        let token: u64 = line.parse().map_err(|_| format!("the journal has {line:?}"))?;
        if token < last {
            return Err(format!("the command with token {token} ran beside that with {last}"));
        }
        commands += usize::from(token > last);
        last = token;
    }
    Ok(commands)
}

async fn judge_commands(dir: &Path) -> Result<String, String> {
    let journal = std::fs::read_to_string(dir.join(holders::JOURNAL));
    let journal = journal.map_err(|error| format!("read the journal: {error}"))?;
    let commands = one_at_a_time(&journal)?;
    let (_, writes, refusals) = judge_counter(dir, holders::COMMANDS).await?;
    Ok(format!("{commands} commands, one at a time, with {writes} writes and {refusals} refused"))
}

async fn judge_clients(dir: &Path) -> Result<String, String> {
    let (mut holders, mut writes, mut refusals) = (0, 0, 0);
    for name in holders::LOCKS {
        let counted = judge_counter(dir, name).await?;
        holders += counted.0;
        writes += counted.1;
        refusals += counted.2;
    }
    Ok(format!(
        "{writes} critical sections of {holders} holders, no update lost, {refusals} refused"
    ))
}

/// Returns the counts of holders, writes and rejections. Fails if an update was lost or no write
/// was made.
async fn judge_counter(dir: &Path, name: &str) -> Result<(u64, u64, u64), String> {
    let failed = |error: std::io::Error| format!("the counter {name}: {error}");
    let record = Store::open(dir, name).map_err(failed)?.record().await.map_err(failed)?;
    if record.lost_updates > 0 || record.writes == 0 {
        return Err(format!("the counter {name}: {record:?}"));
    }
    Ok((record.holders, record.writes, record.refusals))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_commands_that_note_their_tokens_in_turn_ran_side_by_side() {
        assert_eq!(one_at_a_time("3\n3\n7\n7\n9\n"), Ok(3));
        assert!(one_at_a_time("3\n7\n3\n").is_err());
        assert!(one_at_a_time("3\nx\n").is_err());
    }
}
