//! The part of the soak test that needs authentication and TLS. Access tokens and certificates
//! approach their expiry and are renewed, the cluster is restored from a backup, and the token of
//! Prometheus is revoked.

use std::fs;

use serde_json::Value;

use super::oarlock;
use crate::support::cluster::{Cluster, eventually};
use crate::support::prometheus::{State, scrape_as};

/// Simulated duration of each state. It exceeds the `for` duration of every expiry alert.
const MINUTES: u32 = 90;

struct Protected {
    cluster: Cluster,
    /// The access token that Prometheus scrapes with.
    watcher: String,
    states: Vec<State>,
}

fn done(arguments: &[&str]) -> String {
    let output = oarlock(arguments);
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

impl Protected {
    fn begin() -> Self {
        let cluster = Cluster::configured(0, "");
        let mut it = Self { cluster, watcher: String::new(), states: Vec::new() };
        let pki = it.file("pki");
        done(&["pki", "init", "--dir", &pki]);
        for id in 1..=3 {
            it.certify(id, "365");
            let settings = format!(
                "{}peer_tls_cert = \"{pki}/node-{id}.crt\"\npeer_tls_key = \"{pki}/node-{id}.key\"\n\
                 peer_tls_ca = \"{pki}/ca.crt\"\npeer_tls_revoked = \"{pki}/ca.crl\"\naudit_file = \"{}\"\n",
                fs::read_to_string(it.cluster.config(id)).expect("a config"),
                it.file(&format!("audit{id}"))
            );
            fs::write(it.cluster.config(id), settings).expect("a config");
        }
        it.cluster.start_all();
        let admin = oarlock(&["tokens", "init", "--endpoint", it.cluster.api(1)]);
        fs::write(it.file("admin.txt"), admin.stdout).expect("written");
        let made = it.create("prometheus", &[]);
        it.watcher.push_str(made["access_token"].as_str().expect("a token"));
        it
    }

    fn file(&self, name: &str) -> String {
        self.cluster.dir.path().join(name).display().to_string()
    }

    fn certify(&self, id: u64, days: &str) {
        let said =
            done(&["pki", "node", &id.to_string(), "--days", days, "--dir", &self.file("pki")]);
        assert!(said.contains("For your calendar: renew it on 2"), "{said}");
    }

    /// Runs a command as the administrator and returns its JSON output.
    fn ask(&self, command: &[&str]) -> Value {
        let target = ["--endpoint", self.cluster.api(1), "--token-file", &self.file("admin.txt")];
        let output = oarlock(&[command, &target, &["--output", "json"]].concat());
        let said = String::from_utf8_lossy(&output.stderr);
        let lasts =
            command.last().is_some_and(|ttl| ttl.ends_with('d')) && command.contains(&"--ttl");
        assert_eq!(said.contains("For your calendar"), lasts, "{command:?}: {said}");
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"))
    }

    fn create(&self, name: &str, ttl: &[&str]) -> Value {
        let made = self.ask(&[&["tokens", "create", name, "--right", "inspect"], ttl].concat());
        assert!(made["token_id"].is_string(), "{made}");
        made
    }

    /// Waits until `oarlock doctor` reports `verdict` for `check`, with a message that contains
    /// `words`.
    fn finds(&self, check: &str, verdict: &str, words: &str) {
        eventually(&format!("{check}: {verdict}, {words}"), || {
            let examined = self.ask(&["doctor"]);
            let finding =
                examined["findings"].as_array()?.iter().find(|it| it["check"] == check)?;
            (finding["verdict"] == verdict && finding["found"].as_str()?.contains(words))
                .then_some(())
        });
    }

    /// Records an alert scenario once all nodes are ready and have the same applied index, and
    /// exactly `up` of the six scrape targets are up.
    fn record(&mut self, name: &'static str, fires: &'static [&'static str], up: usize) {
        let scrape = eventually(name, || {
            let scrape = scrape_as(&self.cluster, Some(&self.watcher));
            let values = |metric: &str| -> Vec<f64> {
                scrape.iter().filter(|(it, _)| it.starts_with(metric)).map(|(_, it)| *it).collect()
            };
            let applied = values("oarlock_log_applied_index{");
            let is_level = applied.iter().all(|it| (it - applied[0]).abs() < 0.5);
            let is_ready = values("oarlock_ready{").iter().all(|it| *it > 0.5);
            let count = values("up{").iter().filter(|it| **it > 0.5).count();
            (is_level && is_ready && count == up).then_some(scrape)
        });
        let begins = scrape.clone();
        self.states.push(State { name, begins, goes_on: scrape, minutes: MINUTES, fires });
    }

    fn tokens_run_out(&mut self) {
        for job in 0..5 {
            self.create(&format!("job-{job}"), &["--ttl", "1h"]);
        }
        self.finds("tokens", "pass", "within a day: 5");
        self.record("jobs have short-lived tokens", &[], 6);
        self.create("ci", &["--ttl", "10d"]);
        self.finds("tokens", "warn", "`ci` expires in");
        self.record("a token runs out", &["OarlockTokenRunsOut"], 6);
        self.create("cd", &["--ttl", "2d"]);
        self.record(
            "a token runs out soon",
            &["OarlockTokenRunsOut", "OarlockTokenRunsOutSoon"],
            6,
        );
        for name in ["ci", "cd"] {
            self.create(name, &["--ttl", "90d"]);
        }
        self.finds("tokens", "pass", "the first end");
        self.record("the tokens are replaced", &[], 6);
    }

    fn certificates_run_out(&mut self) {
        self.certify(2, "10");
        self.cluster.signal(2, "-HUP");
        self.finds("certificates", "warn", "the certificate for peers of node 2");
        self.record("a certificate runs out", &["OarlockCertificateRunsOut"], 6);
        self.certify(2, "365");
        self.cluster.signal(2, "-HUP");
        self.finds("certificates", "pass", "the first end");
        self.record("the certificate is renewed", &[], 6);
        let series = &self.states.last().expect("a state").goes_on;
        for of in ["peers-authority", "peers-revocation-list"] {
            assert!(series.keys().any(|it| it.contains(of)), "{of}: {series:?}");
        }
    }

    /// Deletes all data directories and restores from a backup. The access tokens of the
    /// administrator and of Prometheus must remain valid.
    fn restore(&mut self) {
        let backup = self.file("locks.backup");
        self.ask(&["backup", &backup]);
        for id in 1..=3 {
            self.cluster.kill(id);
            fs::remove_dir_all(self.cluster.data(id)).expect("its data");
        }
        let config = self.cluster.config(1).display().to_string();
        done(&["restore", &backup, "--config", &config, "--first-restore", "--keep-access"]);
        self.cluster.start_all();
        self.finds("tokens", "pass", "the first end");
        self.record("the cluster is restored", &[], 6);
    }

    fn lock_out(&mut self) {
        let tokens = self.ask(&["tokens", "list"]);
        let mut all = tokens["tokens"].as_array().expect("a list").iter();
        let watcher = all.find(|it| it["name"] == "prometheus").expect("its token");
        self.ask(&["tokens", "revoke", watcher["token_id"].as_str().expect("an id")]);
        self.record("Prometheus is locked out", &["OarlockLockedOut"], 3);
        (1..=3).for_each(|id| self.cluster.kill(id));
        self.record("all nodes are down", &["OarlockNoLeader", "OarlockNodeDown"], 0);
    }
}

/// Runs all steps on a new cluster and returns the recorded alert scenarios.
pub(super) fn states() -> Vec<State> {
    let mut protected = Protected::begin();
    protected.tokens_run_out();
    protected.certificates_run_out();
    protected.restore();
    protected.lock_out();
    for id in 1..=3 {
        let log = protected.cluster.log(id);
        assert!(!log.contains(" ERROR "), "node {id}:\n{log}");
    }
    std::mem::take(&mut protected.states)
}
