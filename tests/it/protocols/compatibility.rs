//! Tests the compatibility protocols. Terraform and the Tracker scripts run as real clients where
//! they are installed. This module also provides emulated clients, which send the same requests as
//! the original libraries.

use std::fs;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::cluster::{Cluster, eventually};
use crate::support::http::{Response, send_request};
use crate::support::requires::{CURL, JQ, TERRAFORM, require};

pub(crate) const ALL_PROTOCOLS: &str = r#"surfaces = ["lockgate", "werf", "tracker", "terraform"]"#;

/// Creates a Terraform project that stores its state in the cluster. An apply creates the file
/// `began` and blocks until the file `go` exists.
pub(crate) fn configuration(cluster: &Cluster, node: u64, name: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("a temp directory is created");
    let address = format!("http://{}/terraform/{name}", cluster.api(node));
    let text = format!(
        r#"
terraform {{
  backend "http" {{
    address        = "{address}"
    lock_address   = "{address}"
    unlock_address = "{address}"
  }}
}}

variable "input" {{
  type = string
}}

resource "terraform_data" "one" {{
  input            = var.input
  triggers_replace = var.input
  provisioner "local-exec" {{
    command = "touch began; until [ -e go ]; do sleep 0.1; done"
  }}
}}
"#
    );
    fs::write(dir.path().join("main.tf"), text).expect("the config is written");
    dir
}

pub(crate) fn terraform(dir: &Path, arguments: &[&str]) -> Command {
    let mut terraform = Command::new("terraform");
    terraform.args(arguments).current_dir(dir).stdin(Stdio::null());
    // Disable Terraform's online version check.
    terraform.env("CHECKPOINT_DISABLE", "1").env("TF_IN_AUTOMATION", "1");
    terraform.stdout(Stdio::piped()).stderr(Stdio::piped());
    terraform
}

fn text(output: &Output) -> String {
    let all = [output.stdout.as_slice(), &output.stderr].concat();
    String::from_utf8_lossy(&all).into_owned()
}

fn run(dir: &Path, arguments: &[&str]) -> String {
    let output = terraform(dir, arguments).output().expect("the command starts");
    assert!(output.status.success(), "terraform {arguments:?}: {}", text(&output));
    text(&output)
}

pub(crate) const APPLY: [&str; 5] =
    ["apply", "-auto-approve", "-no-color", "-input=false", "-var=input=first"];

#[test]
#[ignore = "needs terraform"]
fn terraform_locks_and_stores_state() {
    require(&[TERRAFORM]);
    let cluster = Cluster::shared();
    let (one, two) = (configuration(&cluster, 1, "prod/a"), configuration(&cluster, 2, "prod/a"));
    for dir in [&one, &two] {
        run(dir.path(), &["init", "-no-color", "-input=false"]);
    }
    let applying = terraform(one.path(), &APPLY).spawn().expect("the command starts");
    eventually("the first apply has the lock", || one.path().join("began").exists().then_some(()));
    let rejected = terraform(two.path(), &APPLY).output().expect("the command starts");
    let printed = text(&rejected);
    assert!(
        !rejected.status.success() && printed.contains("Error acquiring the state lock"),
        "{printed}"
    );
    let who = cluster.retry_request("GET", "/v1/locks/terraform/prod/a", "");
    let who = who.body["holders"][0]["owner"].as_str().expect("`owner` is a string").to_owned();
    assert!(printed.contains(&who), "{printed} names {who}");
    fs::write(one.path().join("go"), "").expect("the file is written");
    let applied = applying.wait_with_output().expect("the process exits");
    assert!(applied.status.success(), "{}", text(&applied));
    assert!(run(two.path(), &["state", "pull"]).contains("\"input\""));
    let listed = run(two.path(), &["state", "list", "-no-color"]);
    assert!(listed.contains("terraform_data.one"), "{listed}");
    let free = cluster.retry_request("GET", "/v1/locks/terraform/prod/a", "");
    assert_eq!(free.body["held"], false, "{free:?}");
}

#[test]
#[ignore = "needs terraform"]
fn terraform_cannot_write_state_after_force_unlock() {
    require(&[TERRAFORM]);
    let cluster = Cluster::shared();
    let dir = configuration(&cluster, 3, "forced");
    run(dir.path(), &["init", "-no-color", "-input=false"]);
    let applying = terraform(dir.path(), &APPLY).spawn().expect("the command starts");
    eventually("the apply has the lock", || dir.path().join("began").exists().then_some(()));
    let taken = send_request(cluster.api(1), "LOCK", "/terraform/forced", r#"{"ID":"x"}"#, TIMEOUT);
    let id = taken.expect("the request is answered").text("ID");
    run(dir.path(), &["force-unlock", "-force", "-no-color", &id]);
    fs::write(dir.path().join("go"), "").expect("the file is written");
    let ended = applying.wait_with_output().expect("the process exits");
    assert!(!ended.status.success(), "{}", text(&ended));
    assert!(dir.path().join("errored.tfstate").exists(), "terraform keeps what it could not write");

    run(dir.path(), &["state", "push", "errored.tfstate"]);
    let listed = run(dir.path(), &["state", "list", "-no-color"]);
    assert!(listed.contains("terraform_data.one"), "{listed}");
}

#[test]
#[ignore = "needs curl and jq"]
fn tracker_scripts_run_unmodified() {
    require(&[CURL, JQ]);
    let cluster = Cluster::shared();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/tracker/scripts.sh");
    let mut scripts = Command::new("bash");
    scripts.args([script, &format!("http://{}", cluster.api(2))]).stdin(Stdio::null());
    let output = scripts.output().expect("the command starts");
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
fn disabled_protocols_return_404() {
    let cluster = Cluster::single();
    for path in ["/lockgate/a/acquire", "/werf/health", "/terraform/a", "/api/v1alpha1/locks/list"]
    {
        let rejected = cluster.get(1, path).expect("the request is answered");
        assert_eq!(
            (rejected.status, rejected.text("type")),
            (404, "not-found".to_owned()),
            "{path}"
        );
    }
}

pub(crate) const TIMEOUT: Duration = Duration::from_secs(40);

/// An emulated client of another lock service, which follows that service's library or
/// documentation.
///
/// `acquire` and `release` send one request to one node. They return `None` if the caller must
/// retry, possibly at another node.
pub(crate) trait Client: Sync {
    /// Returns the name of the lock in the native API.
    fn lock(&self) -> &'static str;

    /// Tries to acquire the lock, and returns the handle for `release`.
    fn acquire(&self, node: &str, me: &str) -> Option<String>;

    fn release(&self, node: &str, held: &str) -> Option<()>;
}

pub(crate) struct Lockgate;

impl Lockgate {
    fn post(node: &str, call: &str, body: &Value) -> Option<Value> {
        let path = format!("/lockgate/ci/{call}");
        let response = send_request(node, "POST", &path, &body.to_string(), TIMEOUT).ok()?;
        assert_eq!(response.status, 200, "{response:?}");
        Some(response.body)
    }
}

impl Client for Lockgate {
    fn lock(&self) -> &'static str {
        "lockgate/ci/shared"
    }

    fn acquire(&self, node: &str, me: &str) -> Option<String> {
        let body = json!({ "lockName": "shared", "opts": { "shared": false, "acquirerId": me } });
        let response = Self::post(node, "acquire", &body)?;
        if response["err"] == "should wait" {
            return None;
        }
        assert_eq!(response["err"], "");
        response["lockHandle"]["uuid"].as_str().map(str::to_owned)
    }

    fn release(&self, node: &str, held: &str) -> Option<()> {
        let handle = json!({ "lockHandle": { "uuid": held, "lockName": "shared" } });
        let err = Self::post(node, "release", &handle)?["err"].as_str()?.to_owned();
        // A node that is shutting down may return an error, but never one that reports a lost
        // lease.
        assert!(!err.contains("lease"), "{err}");
        err.is_empty().then_some(())
    }
}

pub(crate) struct Terraform;

impl Terraform {
    /// Returns `None` for any 5xx status, which the real client retries.
    fn send(node: &str, method: &str, id: &str) -> Option<Response> {
        let info = json!({ "ID": id, "Who": id, "Created": "2026-12-01T10:00:00Z" }).to_string();
        let response = send_request(node, method, "/terraform/shared", &info, TIMEOUT).ok()?;
        (response.status < 500).then_some(response)
    }
}

impl Client for Terraform {
    fn lock(&self) -> &'static str {
        "terraform/shared"
    }

    fn acquire(&self, node: &str, me: &str) -> Option<String> {
        let response = Self::send(node, "LOCK", me)?;
        assert!(matches!(response.status, 200 | 423), "{response:?}");
        (response.status == 200).then(|| me.to_owned())
    }

    fn release(&self, node: &str, held: &str) -> Option<()> {
        let response = Self::send(node, "UNLOCK", held)?;
        // A retried unlock gets 423 if the first response was lost and another client has the lock
        // by now.
        assert!(response.status == 200 || response.text("ID") != held, "{response:?}");
        Some(())
    }
}

pub(crate) struct Tracker;

impl Client for Tracker {
    fn lock(&self) -> &'static str {
        "tracker/shared"
    }

    fn acquire(&self, node: &str, me: &str) -> Option<String> {
        let body = json!({ "service": "shared", "who": me }).to_string();
        let response = send_request(node, "POST", "/api/v1alpha1/lock", &body, TIMEOUT).ok()?;
        let existing = &response.body["existingLock"];
        match (response.status, response.body["code"].as_u64()) {
            (200, None) => Some(response.text("id")),
            // An earlier attempt succeeded, but its response was lost.
            (500, Some(2)) if existing["who"] == me => existing["id"].as_str().map(str::to_owned),
            (500, Some(2)) | (503, Some(14)) | (504, Some(4)) => None,
            _ => panic!("{response:?}"),
        }
    }

    fn release(&self, node: &str, held: &str) -> Option<()> {
        let path = format!("/api/v1alpha1/unlock/{held}");
        let response = send_request(node, "GET", &path, "", TIMEOUT).ok()?;
        // A retried unlock gets 500 for an unknown id if the first response was lost.
        matches!(response.status, 200 | 500).then_some(())
    }
}
