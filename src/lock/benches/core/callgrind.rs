//! Runs this binary again under callgrind, to count the instructions in each call of [`measured`].

use std::path::Path;
use std::process::{Command, Stdio};

/// Instrumented code is about ten times slower than other code under valgrind.
#[derive(Clone, Copy)]
pub(crate) enum Instrumented {
    Always,
    /// Only within [`measured_on_request`].
    OnRequest,
}

/// Runs the measured work. Callgrind finds this function by name and counts only inside it, which
/// excludes the preparation.
#[inline(never)]
pub(crate) fn measured(work: &mut dyn FnMut()) {
    work();
}

/// Like [`measured`], for a process with [`Instrumented::OnRequest`].
pub(crate) fn measured_on_request(work: &mut dyn FnMut()) {
    set_instrumentation("on");
    measured(work);
    set_instrumentation("off");
}

fn set_instrumentation(state: &str) {
    let mut vgdb = Command::new("vgdb")
        .arg(format!("--pid={}", std::process::id()))
        .args(["--max-invoke-ms=0", "instrumentation", state])
        .stderr(Stdio::null())
        .spawn()
        .expect("vgdb is installed with valgrind");

    // Valgrind reads the request only while this process executes code, so the wait must not block.
    while vgdb.try_wait().expect("vgdb has started").is_none() {}
    assert!(vgdb.wait().is_ok_and(|status| status.success()), "vgdb has failed");
}

/// Returns the instructions of each call of [`measured`], of which there must be `calls`.
pub(crate) fn count(
    instrumented: Instrumented,
    arguments: &[&str],
    calls: usize,
) -> Result<Vec<u64>, String> {
    let program = std::env::current_exe().map_err(|error| format!("find this program: {error}"))?;
    let directory = program.with_file_name(format!("callgrind-{}", std::process::id()));
    std::fs::create_dir_all(&directory)
        .map_err(|error| format!("{}: {error}", directory.display()))?;
    let counted = run(&program, instrumented, arguments, &directory);
    let _left_in_the_target_folder = std::fs::remove_dir_all(&directory);

    let totals = counted?;
    if totals.len() != calls {
        return Err(format!("callgrind has counted {} of {calls} calls", totals.len()));
    }
    Ok(totals)
}

/// Callgrind writes one file per call into `directory`.
fn run(
    program: &Path,
    instrumented: Instrumented,
    arguments: &[&str],
    directory: &Path,
) -> Result<Vec<u64>, String> {
    eprintln!("counting instructions; this takes some minutes");
    let at_start = match instrumented {
        Instrumented::Always => "--instr-atstart=yes",
        Instrumented::OnRequest => "--instr-atstart=no",
    };
    let status = Command::new("valgrind")
        .args(["--tool=callgrind", "--quiet", "--combine-dumps=no", at_start])
        .args([
            "--toggle-collect=core::callgrind::measured",
            "--dump-after=core::callgrind::measured",
        ])
        .arg(format!("--callgrind-out-file={}", directory.join("out").display()))
        .arg(program)
        .args(arguments)
        .stdin(Stdio::null())
        .status()
        .map_err(|error| format!("valgrind: {error}; install it to count instructions"))?;
    if !status.success() {
        return Err(format!("valgrind ended with {status}"));
    }
    let mut totals = Vec::new();
    for number in 1.. {
        let path = directory.join(format!("out.{number}"));
        let Ok(text) = std::fs::read_to_string(path) else { break };
        if text.contains("Trigger: --dump-after") {
            let total = text.lines().find_map(|line| line.strip_prefix("totals: "));
            let total = total.and_then(|total| total.trim().parse().ok());
            totals.push(total.ok_or("a file of callgrind without its total")?);
        }
    }
    Ok(totals)
}
