//! Builds the Python, Go and TypeScript clients of the `hold` test, which are the drivers of the
//! conformance suite. Their paths are relative to the repository root, which must be the working
//! directory.

use std::path::Path;
use std::process::{Command, Stdio};

use clap::ValueEnum;

const GO_SOURCE: &str = "tests/clients/conformance/go";
const TYPESCRIPT_SOURCE: &str = "tests/clients/conformance/typescript/driver.mjs";
const PYTHON_SOURCE: &str = "tests/clients/conformance/python/driver.py";

/// A script that succeeds on the Node versions that the client library supports.
const NODE_VERSION_CHECK: &str = "process.exit(parseInt(process.versions.node) < 20 ? 1 : 0)";

/// A script that succeeds on the Python versions that the driver supports.
const PYTHON_VERSION_CHECK: &str = "import sys; sys.exit(sys.version_info < (3, 11))";

/// A language other than Rust that has a client library.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Language {
    Go,
    Typescript,
    Python,
}

/// The conformance driver of a language other than Rust.
pub(super) struct ForeignClient {
    pub(super) language: &'static str,
    /// Its command line.
    pub(super) start: Vec<String>,
}

/// Returns the clients of all languages except those in `without`, and builds the Go client in
/// `dir`. Fails if a toolchain is missing.
pub(super) fn clients(dir: &Path, without: &[Language]) -> Result<Vec<ForeignClient>, String> {
    let mut clients = Vec::new();
    for language in Language::value_variants() {
        if without.contains(language) {
            continue;
        }
        if !Path::new(GO_SOURCE).exists() {
            return Err(format!("{GO_SOURCE} is missing: start this in the repository's root"));
        }
        clients.push(match language {
            Language::Go => go_client(dir)?,
            Language::Typescript => typescript_client()?,
            Language::Python => python_client()?,
        });
    }
    Ok(clients)
}

fn go_client(dir: &Path) -> Result<ForeignClient, String> {
    if !succeeds("go", &["version"]) {
        return Err("Go is missing: install it, or pass `--without go`".to_owned());
    }

    let program = dir.join("driver-go").display().to_string();
    let mut build = Command::new("go");
    build.args(["build", "-o", &program, "."]).current_dir(GO_SOURCE).env("GOPROXY", "off");
    if !build.status().is_ok_and(|status| status.success()) {
        return Err(format!("{GO_SOURCE} was not built; its compiler says why"));
    }
    Ok(ForeignClient { language: "Go", start: vec![program] })
}

fn typescript_client() -> Result<ForeignClient, String> {
    if !succeeds("node", &["--eval", NODE_VERSION_CHECK]) {
        return Err("Node 20 is missing: install it, or pass `--without typescript`".to_owned());
    }
    let start = ["node", TYPESCRIPT_SOURCE];
    Ok(ForeignClient { language: "TypeScript", start: start.map(str::to_owned).into() })
}

fn python_client() -> Result<ForeignClient, String> {
    if !succeeds("python3", &["-c", PYTHON_VERSION_CHECK]) {
        return Err("Python 3.11 is missing: install it, or pass `--without python`".to_owned());
    }
    let start = ["env", "PYTHONPATH=clients/python/src", "python3", PYTHON_SOURCE];
    Ok(ForeignClient { language: "Python", start: start.map(str::to_owned).into() })
}

fn succeeds(program: &str, arguments: &[&str]) -> bool {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}
