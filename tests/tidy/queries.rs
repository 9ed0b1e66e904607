//! Checks that the benchmark of the longest query knows every query of the state machine. No log
//! entry can be applied during a query, so one that is not measured may let a client stall a node.

use crate::files::{File, fails, passes, rust};
use crate::text::block_end;

const BENCHMARK: &str = "src/lock/benches/core/longest_command/queries.rs";

#[test]
fn every_query_is_measured() {
    passes(unmeasured_queries(&rust()));
    let check = |benchmark: &str| {
        let code =
            "impl Machine {\n    pub fn all<'a>(\n&'a self) {}\n    pub fn set(&mut self) {}\n}\n";
        unmeasured_queries(&[File::new("src/lock/a.rs", code), File::new(BENCHMARK, benchmark)])
    };
    passes(check("machine.all()"));
    passes(check("Machine::all)"));
    fails(check("machine.all_locks()"), "`all`");
}

fn unmeasured_queries(files: &[File]) -> Vec<String> {
    let benchmark = files.iter().find(|file| file.path == BENCHMARK).map_or("", |file| &file.text);
    let mut violations = Vec::new();
    for file in
        files.iter().filter(|file| file.path.starts_with("src/lock/") && file.is_production())
    {
        for name in queries(&file.code()) {
            // The module comment of the benchmark names the exempt methods in backticks.
            let uses = [(".", '('), ("Machine::", ')'), ("Machine::", ','), ("`", '`')]
                .map(|(before, after)| format!("{before}{name}{after}"));
            if !uses.iter().any(|text| benchmark.contains(text)) {
                violations
                    .push(format!("{}: measure the query `{name}` in {BENCHMARK}", file.path));
            }
        }
    }
    violations
}

/// Returns the names of the public methods of `Machine` that take `&self`.
fn queries(code: &str) -> Vec<&str> {
    const OPENING: &str = "impl Machine ";
    let mut names = Vec::new();
    for (start, _) in code.match_indices("impl Machine {") {
        let block = &code[start..block_end(code, start + OPENING.len())];
        for method in block.split("pub fn ").skip(1) {
            let (head, parameters) = method.split_once('(').unwrap_or_default();
            let receiver = parameters.split([',', ')']).next().unwrap_or_default();
            if receiver.contains('&') && receiver.ends_with("self") && !receiver.contains("mut") {
                names.extend(head.split('<').next());
            }
        }
    }
    names
}
