//! Tests the fencing checks in `clients/sql` against real databases.

use std::fs;
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use oarlock_jepsen::machine;

use super::{assert_names_newest, combined_output, run, run_stale_writer, words};
use crate::support::cluster::eventually;
use crate::support::requires::{POSTGRESQL, PYTHON, SQLITE3, require};

const SQL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/sql");

/// A statement that keeps its transaction open until another session has to wait for a lock.
const WAIT_FOR_BLOCKED_SESSION: &str = "DO $$ BEGIN \
    WHILE NOT EXISTS (SELECT FROM pg_locks WHERE NOT granted) LOOP PERFORM pg_sleep(0.05); END LOOP; \
    END $$";

/// A dedicated database server that listens on a Unix socket in a temporary directory.
struct Postgres {
    directory: tempfile::TempDir,
    server: Child,
}

/// Returns the uid and gid of `postgres` if the tests run as root, because the server refuses to
/// start as root.
fn user() -> Option<(u32, u32)> {
    let number = |arguments: &[&str]| {
        let output = Command::new("id").args(arguments).output().expect("id runs");
        String::from_utf8_lossy(&output.stdout).trim().parse::<u32>().ok()
    };
    if number(&["-u"]) != Some(0) {
        return None;
    }
    number(&["-u", "postgres"]).zip(number(&["-g", "postgres"]))
}

/// Returns the path of a server binary. Debian installs these outside of `PATH`.
fn program(name: &str) -> PathBuf {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let found = versions.map(|version| version.path().join("bin").join(name));
    found.filter(|path| path.exists()).max().unwrap_or_else(|| name.into())
}

impl Postgres {
    fn start() -> Self {
        let directory = tempfile::tempdir().expect("a temp directory is created");
        let user = user();
        if let Some((id, group)) = user {
            chown(directory.path(), Some(id), Some(group)).expect("root changes the owner");
        }
        let command = |name| {
            let mut command = Command::new(program(name));
            command.current_dir(directory.path()).arg("-D").arg(directory.path().join("data"));
            command.stdin(Stdio::null()).stdout(Stdio::null());
            if let Some((id, group)) = user {
                command.uid(id).gid(group);
            }
            command
        };
        let made = command("initdb")
            .args(["--no-sync", "--auth=trust", "--username=test", "--locale=C", "--encoding=UTF8"])
            .output()
            .expect("initdb runs");
        assert!(made.status.success(), "{}", combined_output(&made));
        let server = command("postgres")
            .args(["-c", "listen_addresses=", "-c", "fsync=off", "-k"])
            .arg(directory.path())
            .stderr(Stdio::null())
            .spawn()
            .expect("postgres runs");
        let postgres = Self { directory, server };
        eventually("the database accepts queries", || {
            run(&postgres.line(&["SELECT 1"])).status.success().then_some(())
        });
        postgres
    }

    /// Returns a `psql` command line that runs the statements in one transaction.
    fn line(&self, statements: &[&str]) -> Vec<String> {
        let directory = self.directory.path().display().to_string();
        let mut line = words(&["psql", "-XAtq1", "-h", &directory, "-U", "test", "-d", "postgres"]);
        line.extend(words(&["-v", "ON_ERROR_STOP=1", "-v", "VERBOSITY=verbose"]));
        line.extend(statements.iter().flat_map(|statement| words(&["-c", statement])));
        line
    }

    fn query(&self, statement: &str) -> Output {
        run(&self.line(&[statement]))
    }

    /// Waits until exactly one session meets a condition on `pg_stat_activity`.
    fn wait_for_session(&self, condition: &str) {
        let query = format!("SELECT 1 FROM pg_stat_activity WHERE {condition}");
        eventually(condition, || (self.query(&query).stdout == b"1\n").then_some(()));
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        // SIGINT requests a fast shutdown, which does not wait for clients. SIGKILL would leak
        // shared memory.
        let _may_have_ended = machine::signal(self.server.id(), "INT");
        let _may_have_ended = self.server.wait();
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgresql_rejects_paused_holder() {
    require(&[POSTGRESQL]);
    let database = Postgres::start();
    let definition =
        fs::read_to_string(Path::new(SQL).join("postgresql.sql")).expect("the file is readable");
    for _ in 0..2 {
        let made = database.query(&definition);
        assert!(made.status.success(), "the setup may run twice: {}", combined_output(&made));
    }
    database.query("CREATE TABLE ledger AS SELECT 0::bigint AS writer");
    let (rejected, second) = run_stale_writer(|token| {
        let fence = format!("SELECT oarlock_fence('ledger', {token})");
        database.line(&[&fence, &format!("UPDATE ledger SET writer = {token}")])
    });
    assert_names_newest(&rejected, second);
    assert!(combined_output(&rejected).contains("OL001"), "{}", combined_output(&rejected));
    assert_eq!(
        combined_output(&database.query("SELECT writer FROM ledger")),
        format!("{second}\n")
    );
    for bad in ["NULL", "''", "'x'", "'1.5'", "0", "-1", "9007199254740992", "NULL::bigint"] {
        let why =
            combined_output(&database.query(&format!("SELECT oarlock_fence('ledger', {bad})")));
        assert!(why.contains("OL002") && why.contains(&format!("newest is {second}")), "{why}");
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgresql_installation_waits_for_concurrent_installation() {
    require(&[POSTGRESQL]);
    let database = Postgres::start();
    let path = format!("{SQL}/postgresql.sql");
    let install = |then: &[&str]| {
        let mut line = database.line(&[]);
        line.extend(words(&["-v", "QUIET=off", "-f", &path]));
        line.extend(words(then));
        run(&line)
    };

    // The first round creates the table and the functions, and the second replaces the functions.
    for _ in 0..2 {
        std::thread::scope(|scope| {
            let first = scope.spawn(|| install(&["-c", WAIT_FOR_BLOCKED_SESSION]));
            database.wait_for_session("wait_event = 'PgSleep'");
            let second = install(&[]);
            assert!(second.status.success(), "{}", combined_output(&second));
            assert_eq!(second.stdout, b"DO\n", "some drivers accept only one statement");
            assert!(first.join().expect("the thread succeeds").status.success());
        });
    }
}

/// Two transactions must not both pass the fencing check and then write in the wrong order.
#[test]
#[ignore = "needs PostgreSQL"]
fn postgresql_newer_holder_waits_for_older_transaction() {
    require(&[POSTGRESQL]);
    let database = Postgres::start();
    database.query(
        &fs::read_to_string(Path::new(SQL).join("postgresql.sql")).expect("the file is readable"),
    );
    database.query("CREATE TABLE ledger AS SELECT 0 AS writer");
    let writes = |token: u32, between: &str| {
        let fence = format!("SELECT oarlock_fence('ledger', {token})");
        database.line(&[&fence, between, &format!("UPDATE ledger SET writer = {token}")])
    };
    std::thread::scope(|scope| {
        let former = scope.spawn(|| run(&writes(1, WAIT_FOR_BLOCKED_SESSION)));
        database.wait_for_session("wait_event = 'PgSleep'");
        assert!(run(&writes(2, "SELECT 1")).status.success());
        assert!(former.join().expect("the thread succeeds").status.success());
    });
    assert_eq!(combined_output(&database.query("SELECT writer FROM ledger")), "2\n");
}

/// At these isolation levels, the newer holder's transaction fails after waiting for the older one.
/// Its token is valid, so the error must be a retryable serialization failure (40001), not a stale
/// token.
#[test]
#[ignore = "needs PostgreSQL"]
fn postgresql_newer_holder_gets_retryable_error_under_strict_isolation() {
    require(&[POSTGRESQL]);
    let database = Postgres::start();
    database.query(
        &fs::read_to_string(Path::new(SQL).join("postgresql.sql")).expect("the file is readable"),
    );
    for (level, former) in [("REPEATABLE READ", 1), ("SERIALIZABLE", 3)] {
        let level = format!("SET TRANSACTION ISOLATION LEVEL {level}");
        let present = |token: u32, then: &str| {
            let fence = format!("SELECT oarlock_fence('ledger', {token})");
            database.line(&[&level, &fence, then])
        };
        std::thread::scope(|scope| {
            let inside = scope.spawn(|| run(&present(former, WAIT_FOR_BLOCKED_SESSION)));
            database.wait_for_session("wait_event = 'PgSleep'");
            let newer = run(&present(former + 1, "SELECT 1"));
            assert!(combined_output(&newer).contains("40001"), "{}", combined_output(&newer));
            assert!(inside.join().expect("the thread succeeds").status.success());
        });
        assert!(run(&present(former + 1, "SELECT 1")).status.success(), "the repeat succeeds");
        let stale = run(&present(former, "SELECT 1"));
        assert!(combined_output(&stale).contains("OL001"), "{}", combined_output(&stale));
    }
}

#[test]
#[ignore = "needs PostgreSQL"]
fn postgresql_fence_table_is_independent_of_search_path_and_role() {
    require(&[POSTGRESQL]);
    let database = Postgres::start();
    let definition =
        fs::read_to_string(Path::new(SQL).join("postgresql.sql")).expect("the file is readable");
    database.query(&definition);
    database.query("CREATE SCHEMA \"My app\"");
    database.query(&format!("SET search_path = \"My app\"; {definition}"));
    let granted = database.query(
        "CREATE ROLE writer; GRANT USAGE ON SCHEMA \"My app\" TO writer; \
         GRANT SELECT, INSERT, UPDATE ON \"My app\".oarlock_fences TO writer",
    );
    assert!(granted.status.success(), "{}", combined_output(&granted));
    let present = |path: &str, token: u32| {
        let fence = format!("SELECT \"My app\".oarlock_fence('ledger', {token})");
        run(&database.line(&["SET ROLE writer", &format!("SET search_path = {path}"), &fence]))
    };
    let accepted = present("\"My app\", public", 9);
    assert!(accepted.status.success(), "{}", combined_output(&accepted));
    for path in ["public, \"My app\"", "''"] {
        let rejected = present(path, 5);
        assert!(
            combined_output(&rejected).contains("the newest is 9"),
            "{path}: {}",
            combined_output(&rejected)
        );
    }
}

/// A Python script that runs SQL in one transaction. Its arguments are the database file, the
/// statements, and their parameters as JSON.
const SQLITE: &str = "\
import json, sqlite3, sys
with sqlite3.connect(sys.argv[1]) as database:
    for statement in sys.argv[2].split(';'):
        rows = database.execute(statement, json.loads(sys.argv[3])).fetchall()
    print(*rows)
";

#[test]
#[ignore = "needs Python"]
fn sqlite_rejects_paused_holder() {
    require(&[PYTHON]);
    let directory = tempfile::tempdir().expect("a temp directory is created");
    let path = directory.path().join("app.db").display().to_string();
    let setup = "import sqlite3, sys; sqlite3.connect(sys.argv[1]).executescript(sys.argv[2])";
    let definition =
        fs::read_to_string(Path::new(SQL).join("sqlite.sql")).expect("the file is readable");
    let table = "CREATE TABLE IF NOT EXISTS ledger AS SELECT 0 AS writer;";
    for _ in 0..2 {
        let made = run(&words(&["python3", "-c", setup, &path, &(definition.clone() + table)]));
        assert!(made.status.success(), "the setup may run twice: {}", combined_output(&made));
    }
    let line =
        |statements: &str, value: &str| words(&["python3", "-c", SQLITE, &path, statements, value]);
    let fence = "INSERT INTO oarlock_fence VALUES ('ledger', :token)";
    let (rejected, second) = run_stale_writer(|token| {
        let write = format!("{fence}; UPDATE ledger SET writer = :token");
        line(&write, &format!("{{\"token\": {token}}}"))
    });
    let why = combined_output(&rejected);
    assert!(why.contains("IntegrityError: oarlock: stale fencing token"), "{why}");
    // SQLite allows only a constant message, so the error cannot name the newest token.
    assert!(why.contains("newest is in table oarlock_fences"), "{why}");
    assert_eq!(
        combined_output(&run(&line("SELECT writer FROM ledger", "{}"))),
        format!("({second},)\n")
    );
    for bad in ["null", "\"\"", "\"x\"", "1.5", "0", "-1", "9007199254740992"] {
        let why = combined_output(&run(&line(fence, &format!("{{\"token\": {bad}}}"))));
        let problem = if matches!(bad, "null" | "\"\"") { "missing" } else { "malformed" };
        assert!(why.contains(&format!("oarlock: {problem} fencing token")), "{why}");
    }
}

/// A replica that starts must not disturb the others, for example by dropping the trigger.
#[test]
#[ignore = "needs Python"]
fn sqlite_reinstallation_succeeds_during_fenced_transaction() {
    const SCRIPT: &str = "\
import sqlite3, sys
holder, replica = (sqlite3.connect(sys.argv[1], timeout=0) for _ in range(2))
holder.executescript(sys.argv[2])
holder.execute('INSERT INTO oarlock_fence VALUES (?, ?)', ('ledger', 1))
replica.executescript(sys.argv[2])
holder.commit()
";
    require(&[PYTHON]);
    let directory = tempfile::tempdir().expect("a temp directory is created");
    let path = directory.path().join("app.db").display().to_string();
    let definition =
        fs::read_to_string(Path::new(SQL).join("sqlite.sql")).expect("the file is readable");
    let installed = run(&words(&["python3", "-c", SCRIPT, &path, &definition]));
    assert!(installed.status.success(), "{}", combined_output(&installed));
}

/// The `sqlite3` shell continues after an error by default, so a script must pass `-bail` to
/// prevent the write that follows a failed check.
#[test]
#[ignore = "needs sqlite3"]
fn sqlite_shell_aborts_script_with_stale_token() {
    require(&[SQLITE3]);
    let directory = tempfile::tempdir().expect("a temp directory is created");
    let path = directory.path().join("app.db").display().to_string();
    let pipe = |statements: &str| {
        run(&words(&[
            "sh",
            "-c",
            "printf '%s\\n' \"$2\" | sqlite3 -bail \"$1\"",
            "sh",
            &path,
            statements,
        ]))
    };
    let definition =
        fs::read_to_string(Path::new(SQL).join("sqlite.sql")).expect("the file is readable");
    let made = pipe(&(definition + "CREATE TABLE ledger AS SELECT 0 AS writer;"));
    assert!(made.status.success(), "{}", combined_output(&made));
    let writes = |token: u32| {
        let fence = format!("INSERT INTO oarlock_fence VALUES ('ledger', {token});");
        pipe(&format!("BEGIN;\n{fence}\nUPDATE ledger SET writer = {token};\nCOMMIT;"))
    };
    assert!(writes(42).status.success());
    let rejected = writes(41);
    assert!(
        !rejected.status.success() && combined_output(&rejected).contains("is stale"),
        "{}",
        combined_output(&rejected)
    );
    assert_eq!(combined_output(&pipe("SELECT writer FROM ledger;")), "42\n");
}
