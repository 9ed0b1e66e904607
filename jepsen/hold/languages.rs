//! Finds and builds the Python, Go and TypeScript clients of the `hold` test. Their source paths
//! are relative to the repository root, which must be the working directory.

use std::env;
use std::path::Path;
use std::process::{Command, Stdio};

use crate::print_progress;

/// A lock-holding test program in a language other than Rust.
pub(super) struct ForeignClient {
    pub(super) language: &'static str,
    /// The start of its command line. The caller appends the arguments.
    pub(super) start: Vec<String>,
}

/// A script that succeeds on the Node versions that the client library supports.
const NODE_VERSION_CHECK: &str = "process.exit(parseInt(process.versions.node) < 20 ? 1 : 0)";

/// A script that succeeds on the Python versions that the client library supports.
const PYTHON_VERSION_CHECK: &str = "import sys; sys.exit(sys.version_info < (3, 9))";

/// Returns the clients whose toolchain is installed, and builds the Go client in `dir`. A missing
/// toolchain is an error only if `OARLOCK_TESTS_COMPLETE` is set.
pub(super) fn installed(dir: &Path) -> Result<Vec<ForeignClient>, String> {
    let mut all = Vec::new();
    let (go, node) = (Path::new("jepsen/hold/go"), "jepsen/hold/typescript/holder.mjs");
    if go.exists() && runs("go", &["version"]) {
        let program = dir.join("holder-go").display().to_string();
        let mut build = Command::new("go");
        build.args(["build", "-o", &program, "."]).current_dir(go).env("GOPROXY", "off");
        if !build.status().is_ok_and(|status| status.success()) {
            return Err(format!("{} was not built; its compiler says why", go.display()));
        }
        all.push(ForeignClient { language: "Go", start: vec![program] });
    }
    if Path::new(node).exists() && runs("node", &["--eval", NODE_VERSION_CHECK]) {
        let start = vec!["node".to_owned(), node.to_owned()];
        all.push(ForeignClient { language: "TypeScript", start });
    }
    let python = "jepsen/hold/python/holder.py";
    if Path::new(python).exists() && runs("python3", &["-c", PYTHON_VERSION_CHECK]) {
        let start = ["env", "PYTHONPATH=clients/python/src", "python3", python];
        all.push(ForeignClient { language: "Python", start: start.map(str::to_owned).into() });
    }
    if all.len() < 3 {
        let found: Vec<&str> = all.iter().map(|it| it.language).collect();
        let text = format!(
            "of Python, Go and TypeScript, {found:?} take part: start this in the repository, and install Python 3.9, Go and Node 20"
        );
        if env::var_os("OARLOCK_TESTS_COMPLETE").is_some() {
            return Err(text);
        }
        print_progress(&text);
    }
    Ok(all)
}

fn runs(program: &str, arguments: &[&str]) -> bool {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}
