//! Runs the test suite of the Python client against the binary under test.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::process::{Command, Stdio};
use std::{fs, thread};

use crate::support::PYTHON_BYTECODE_CACHE;
use crate::support::cluster::Cluster;
use crate::support::requires::{PYTHON, require};
use crate::support::signals::with_default_signals;

#[test]
#[ignore = "needs Python"]
fn python_client_test_suite_passes() -> Result<(), &'static str> {
    require(&[PYTHON]);
    let client = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/python");
    let files = fs::read_dir(client.join("tests")).expect("the directory is listed");
    let files = files.map(|file| file.expect("the entry is readable").file_name());
    let tests = files.filter(|name| name.to_string_lossy().starts_with("test_"));
    // The tests mostly wait for nodes or timeouts, so run all files concurrently.
    let reports: Vec<(OsString, String)> = thread::scope(|scope| {
        let client = &client;
        let runs = tests
            .map(|file| scope.spawn(move || failure(client, &file).map(|output| (file, output))));
        let runs: Vec<_> = runs.collect();
        runs.into_iter().filter_map(|run| run.join().expect("the thread succeeds")).collect()
    });
    let mut summary = Vec::new();
    for (file, report) in &reports {
        eprintln!("{report}");
        summary.push(format!("{} failed:", file.display()));
        summary.extend(headlines(report).map(|line| format!("  {line:.200}")));
    }
    // Return an error instead of panicking. Without a backtrace, the summary stays at the end of
    // the output, where it survives log truncation.
    eprintln!("{}", summary.join("\n"));
    if reports.is_empty() { Ok(()) } else { Err("tests of the Python client failed") }
}

#[test]
#[ignore = "needs Python"]
fn python_client_does_not_drop_holder_name_from_rejected_request() {
    require(&[PYTHON]);
    let cluster = Cluster::single();

    // The metadata passes the client's own check, and is too large once the node adds the name.
    let program = "import oarlock
oarlock.Client().lock('a', metadata={'host': 'h', 'k': 'x' * 4085}).acquire()";
    let output = python()
        .args(["-c", program])
        .env("OARLOCK_ENDPOINTS", cluster.api(1))
        .env("OARLOCK_AS", "pipeline-17")
        .output()
        .expect("python3 runs");

    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(errors.contains("Refused: `metadata` is too large once the holder name"), "{output:?}");
}

/// Extracts the failed test names, their exceptions and the final result from a `unittest` report.
fn headlines(report: &str) -> impl Iterator<Item = &str> {
    let failures = report.split_once("\n======").map_or(report, |(_, failures)| failures);
    let starts_with_word = |line: &&str| line.starts_with(char::is_alphabetic);
    failures.lines().filter(starts_with_word).filter(|line| !line.starts_with("Traceback"))
}

/// Returns a Python command that can import the client, without the variables that configure it.
fn python() -> Command {
    let mut python = with_default_signals("python3");
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("OARLOCK_") {
            python.env_remove(name);
        }
    }
    python
        .env("PYTHONPATH", Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/python/src"))
        .envs(PYTHON_BYTECODE_CACHE)
        .stdin(Stdio::null());
    python
}

/// Runs one test file. Returns its report if a test failed or was skipped.
fn failure(client: &Path, file: &OsStr) -> Option<String> {
    let output = python()
        .args(["-m", "unittest", "discover", "tests", "-p"])
        .arg(file)
        .current_dir(client)
        .env("OARLOCK_BIN", env!("CARGO_BIN_EXE_oarlock"))
        .output()
        .expect("python3 runs");
    let report = String::from_utf8_lossy(&output.stderr);
    (!output.status.success() || report.contains("skipped=")).then(|| report.into_owned())
}
