//! Golden script tests of the lock state machine.
//!
//! Each file under `tests/scripts/<feature>/` is one scenario, named by subject, condition and
//! result. It starts with a comment that states the rule, followed by commands and their recorded
//! output. The runner discards the recorded output, runs the commands, and fails if the result
//! differs from the file.
//!
//! ```text
//! # A release grants the lock to the next waiter.
//! @1000 acquire db id=1
//!   -> granted lease 1: db exclusive by client-1, token 1, …
//!   * r1 granted at once, attached: …
//! ? queue db
//!   = leases []
//! ```
//!
//! | line | meaning |
//! |---|---|
//! | `@1000 COMMAND` | a log entry with one command, at 1000 ms of lease time |
//! | `+@1100 COMMAND` | another command in the entry above |
//! | `? QUERY` | a read-only query, such as `? lock db` |
//! | `? preview COMMAND` | what the state machine predicts for a command, without applying it |
//! | `? flushed` | the kinds of the rows that the last entry wrote or deleted |
//! | `limits NAME=N …` | continues with an empty state machine that has these limits |
//! | `level N` | sets the feature level of the following entries |
//! | `# …` | a comment, copied to the output unchanged |
//! | `->`, `*`, `=` (indented) | recorded outcomes, events and query results |
//!
//! `script_syntax::parse` defines the commands, and `script_syntax::show` the queries and the
//! output. `OARLOCK_REGENERATE=1 cargo test -p oarlock-core` rewrites the recorded output. Review
//! the diff before you accept it.
//!
//! Every script also tests persistence. After each entry the runner checks the invariants and
//! flushes the dirty rows. It rebuilds a second state machine from those rows, as a restarted node
//! would, and that replica must apply the next entry with the same result.

mod large_scripts;
mod named;
mod script_syntax;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use oarlock_core::command::{Entry, LEVEL};
use oarlock_core::limits::Limits;
use oarlock_core::machine::Machine;
use oarlock_core::snapshot::{Row, RowKey};

use script_syntax::{parse, show};

/// Returns the paths of all scripts, sorted.
fn scripts() -> Vec<PathBuf> {
    let mut paths = files_under(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/scripts"));
    paths.sort();
    paths
}

/// Returns every file under `path`, at any depth, so that a misplaced script still runs.
fn files_under(path: &Path) -> Vec<PathBuf> {
    if !path.is_dir() {
        return vec![path.to_owned()];
    }
    let entries = fs::read_dir(path).expect("the directory is listed");
    entries.flat_map(|entry| files_under(&entry.expect("a directory entry").path())).collect()
}

/// The state machine of a running script, and the rows that a state store would hold for it.
struct Run {
    machine: Machine,
    stored: BTreeMap<RowKey, Row>,
    /// The keys of the rows that the last entry wrote or deleted.
    flushed: Vec<RowKey>,
    limits: Limits,
}

impl Run {
    fn new(&limits: &Limits) -> Self {
        let machine = Machine::with_limits(limits);
        Self { machine, stored: BTreeMap::new(), flushed: Vec::new(), limits }
    }

    /// Applies an entry, checks the invariants and the rows, and returns the output lines.
    fn apply(&mut self, entry: &Entry) -> Vec<String> {
        let mut replica = self.rebuilt();
        let applied = self.machine.apply(entry).expect("the level is known");
        if let Some(replica) = &mut replica {
            let again = replica.apply(entry).expect("the level is known");
            assert_eq!(applied, again, "the rebuilt replica has a different result");
            assert!(
                replica.rows().eq(self.machine.rows()),
                "the rebuilt replica has different rows"
            );
        }
        let counted = self.machine.changed_row_count();
        let early = self.machine.take_some_changes(2);
        let has_more = self.machine.changed_row_count() > 0;
        let expected_len = if has_more { 2 } else { early.len().min(2) };
        assert_eq!(early.len(), expected_len, "a partial flush takes up to its limit");
        self.flushed.clear();
        for (key, row) in early.into_iter().chain(self.machine.take_changes()) {
            self.flushed.push(key.clone());
            match row {
                Some(row) => self.stored.insert(key, row),
                None => self.stored.remove(&key),
            };
        }
        // A lock that was deleted and created again counts twice.
        let flushed = self.flushed.iter().filter(|key| **key != RowKey::Meta).count();
        assert!((flushed..=2 * flushed).contains(&counted), "{flushed} rows count as {counted}");

        self.machine.check().unwrap_or_else(|broken| panic!("broken invariant: {broken}"));
        assert!(
            self.machine.rows().eq(self.stored.clone()),
            "the flushed rows differ from the state"
        );
        let outcomes = applied.outcomes.iter().map(show::outcome);
        let events = applied.events.iter().map(show::event);
        let outcomes = outcomes.map(|line| format!("  -> {line}"));
        outcomes.chain(events.map(|line| format!("  * {line}"))).collect()
    }

    /// Rebuilds a state machine from the flushed rows, in reverse order. Returns `None` before the
    /// first flush.
    fn rebuilt(&self) -> Option<Machine> {
        if self.stored.is_empty() {
            return None;
        }
        let rows = self.stored.clone().into_iter().rev();
        let replica = Machine::from_rows_with_limits(rows, self.limits).expect("valid rows");
        replica.check().unwrap_or_else(|broken| panic!("broken after a rebuild: {broken}"));
        Some(replica)
    }
}

/// Runs a script and returns its text with freshly computed output. `wall_ms` supplies the
/// wall-clock time of each entry.
fn run(text: &str, mut wall_ms: impl FnMut() -> u64) -> String {
    let mut lines = text.lines().filter(|line| !line.starts_with("  ")).peekable();
    let mut output: Vec<String> = Vec::new();
    let mut run = Run::new(&Limits::default());
    let mut level = LEVEL;
    while let Some(line) = lines.next() {
        output.push(line.to_string());
        if let Some(first) = line.strip_prefix('@') {
            let mut commands = vec![parse::command(first)];
            while let Some(line) = lines.next_if(|line| line.starts_with("+@")) {
                output.push(line.to_string());
                commands.push(parse::command(line.trim_start_matches("+@")));
            }
            let entry = Entry { level, wall_ms: wall_ms(), commands };
            output.extend(run.apply(&entry));
        } else if line == "? flushed" {
            output.push(format!("  = {}", show::row_kinds(&run.flushed)));
        } else if let Some(query) = line.strip_prefix("? ") {
            let output_lines = show::run_query(&run.machine, query);
            output.extend(output_lines.into_iter().map(|line| format!("  = {line}")));
        } else if let Some(number) = line.strip_prefix("level ") {
            level = parse::number(number);
        } else if line.starts_with("limits") {
            run = Run::new(&parse::limits(line));
        } else {
            assert!(line.is_empty() || line.starts_with('#'), "not a script line: {line}");
        }
    }
    output.join("\n").replace('\u{1}', "freeze:") + "\n"
}

#[test]
fn golden_scripts_match_recorded_output() {
    let regenerate = std::env::var_os("OARLOCK_REGENERATE").is_some();
    let mut wrong = Vec::new();
    for path in scripts() {
        let recorded = fs::read_to_string(&path).expect("the file is readable");
        let ran = std::panic::catch_unwind(|| run(&recorded, || 0));
        match ran {
            Ok(actual) if actual == recorded => {}
            Ok(actual) if regenerate => fs::write(&path, actual).expect("the file is written"),
            Ok(actual) => {
                wrong.push(format!("{}\n{}", path.display(), difference(&recorded, &actual)));
            }
            Err(_) => wrong.push(format!("{}\n  panicked, see above", path.display())),
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn wall_clock_jumps_change_no_script_output() {
    let jumps = [0, u64::MAX, 1_767_225_600_000, 1, 4_000_000_000_000];
    for path in scripts() {
        let recorded = fs::read_to_string(&path).expect("the file is readable");
        let mut jumps = jumps.iter().cycle().copied();
        let actual = run(&recorded, || jumps.next().unwrap_or_default());
        assert!(actual == recorded, "{}\n{}", path.display(), difference(&recorded, &actual));
    }
}

/// Describes the first line that differs.
fn difference(recorded: &str, actual: &str) -> String {
    let pairs = recorded.lines().zip(actual.lines());
    let first = pairs.enumerate().find(|(_, (a, b))| a != b);
    first.map_or("  one of them is longer".to_string(), |(number, (recorded, actual))| {
        format!("  line {}:\n  recorded {recorded}\n  actual   {actual}", number + 1)
    })
}

#[test]
fn scripts_cover_every_rejection_and_end_reason() {
    let texts: Vec<String> =
        scripts().iter().map(|path| fs::read_to_string(path).expect("a readable file")).collect();
    let output_lines: Vec<&str> =
        texts.iter().flat_map(|text| text.lines()).filter(|line| line.starts_with("  ")).collect();
    for name in show::REJECTIONS {
        let shown = format!("  -> rejected {name}");
        assert!(output_lines.iter().any(|line| line.starts_with(&shown)), "no script shows {name}");
    }
    for how in show::END_REASONS {
        let shown = format!(" {how} @");
        let ended = |line: &&&str| line.starts_with("  * ") && line.contains(&shown);
        assert!(output_lines.iter().any(|line| ended(&line)), "no script shows {how}");
    }
}

#[test]
fn runner_finds_scripts_in_feature_directories() {
    assert!(scripts().len() >= 300, "only {} scripts", scripts().len());
}
