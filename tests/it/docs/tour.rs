//! Runs the `console` blocks of the README, the introduction and the guides with
//! `tests/support/console.py`, which compares the documented output with the real output. All
//! documents run in reading order against one cluster, so an example that leaves a lock held breaks
//! the test as it would break a reader's next step.

use std::path::Path;
use std::process::Command;

use crate::support::PYTHON_BYTECODE_CACHE;
use crate::support::cluster::{Cluster, STABLE_LEADER};
use crate::support::markdown;
use crate::support::requires::{CURL, JQ, PYTHON, require};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// Runs and checks all `console` blocks of the documents, which must have `commands_min` commands.
fn type_pages(cluster: &Cluster, pages: &[String], commands_min: usize) {
    let program = Path::new(env!("CARGO_BIN_EXE_oarlock"));
    let programs = program.parent().expect("the binary is in a directory").display();
    let path = std::env::var("PATH").expect("PATH is set");
    let output = Command::new(Path::new(ROOT).join("tests/support/console.py"))
        .args(pages)
        .args(["--node", cluster.api(1), "--commands-min", &commands_min.to_string()])
        .envs(PYTHON_BYTECODE_CACHE)
        .env("PATH", format!("{programs}:{ROOT}/clients/shell:{path}"))
        .env("OARLOCK_ENDPOINTS", cluster.api(1))
        .env("TZ", "UTC")
        .output()
        .expect("console.py starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Returns the documents that one section of the manual's index lists.
fn pages_in_section(heading: &str) -> Vec<String> {
    let section = markdown::section("docs/README.md", heading);
    let targets = section.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    targets.map(|target| format!("docs/{target}")).collect()
}

#[test]
#[ignore = "needs curl, jq and Python"]
fn examples_match_real_output_in_reading_order() {
    require(&[CURL, JQ, PYTHON]);
    let cluster = Cluster::with(STABLE_LEADER);
    // A reader's fencing tokens differ from those of the pages, so no command may depend on them.
    let earlier = cluster.acquire_briefly("earlier", r#"{"owner":"anna","ttl_ms":1000}"#);
    assert_eq!(earlier.status, 200, "the first grant fails: {}", earlier.body);

    type_pages(&cluster, &["README.md".to_owned()], 4);
    for (section, commands_min) in [("Start here", 18), ("Guides", 12), ("Integrations", 0)] {
        type_pages(&cluster, &pages_in_section(section), commands_min);
    }
    type_pages(&cluster, &["docs/reference/locks.md".to_owned()], 3);

    let reference = ["run", "named-holders", "freezes", "lock-metrics"];
    type_pages(&cluster, &reference.map(|page| format!("docs/reference/{page}.md")), 18);

    // The overview could be stale, and polling it would let a forgotten lock expire.
    let listing = cluster.retry_request("GET", "/v1/locks?limit=1000", "").body;
    let locks = listing["locks"].as_array().expect("the listing has locks");
    let held: Vec<_> = locks.iter().filter(|lock| lock["held"] != false).collect();
    assert!(held.is_empty(), "the examples leave a lock held: {held:?}");
}
