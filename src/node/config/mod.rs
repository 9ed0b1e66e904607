//! The configuration of a node: a TOML file, overridden by environment variables, checked whole.
//!
//! Every setting has a default, so an empty file runs the first of three nodes on loopback. Every
//! setting `x` can be overridden by the variable `OARLOCK_X` (upper case); an empty variable counts as not set.
//! `cluster/sample.toml` lists them all; a test keeps it equal to the defaults here.

mod given;
mod invisible;
#[cfg(test)]
mod tests;
mod validate;

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use oarlock_observe::audit::rotation::Retention;
use oarlock_text::text;
use serde::{Deserialize, Serialize};

pub use given::ENVIRONMENT_PREFIX;

/// A first member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberConfig {
    pub id: u64,
    /// `host:port` of its peer listener.
    pub peer_address: String,
    /// `host:port` of its HTTP API.
    pub api_address: String,
}

/// How log lines look.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    #[serde(alias = "Text", alias = "TEXT")]
    Text,
    #[serde(alias = "Json", alias = "JSON")]
    Json,
}

/// Who rotates the audit file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuditRotation {
    #[serde(alias = "Node", alias = "NODE")]
    Node,
    #[serde(alias = "External", alias = "EXTERNAL")]
    External,
}

/// A protocol of another lock system that `api_address` can serve as well.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    Lockgate,
    Werf,
    Tracker,
    Terraform,
}

impl Protocol {
    pub const ALL: [Self; 4] = [Self::Lockgate, Self::Werf, Self::Tracker, Self::Terraform];
}

/// All settings of a node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Config {
    /// Number of this machine, and the id of its node when the cluster is formed. A node that joins later
    /// gets its id from its join token.
    pub node_id: u64,
    /// Where log, snapshots and state are kept.
    pub data_dir: PathBuf,
    /// `host:port` to serve the HTTP API on.
    pub api_address: String,
    /// `host:port` to serve administration and metrics on, away from clients; empty for `api_address`.
    pub admin_address: String,
    /// `host:port` to serve clients of Redis on; empty for nowhere.
    pub redis_address: String,
    /// Further names under which browsers reach the API while no credentials are required.
    pub api_names: Vec<String>,
    /// Clients of these other lock systems are served at `api_address`, too.
    pub surfaces: Vec<Protocol>,
    /// `host:port` to serve peers on.
    pub peer_address: String,
    /// `host:port` at which clients reach the API of a node that joins; empty for `api_address`.
    pub advertise_api_address: String,
    /// `host:port` at which peers reach a node that joins; empty for `peer_address`.
    pub advertise_peer_address: String,
    /// Who forms the cluster, or whom a node that joins asks; equal on all that form it.
    pub members: Vec<MemberConfig>,
    /// Time between two heartbeats of the leader; also the pace of the lease clock.
    pub heartbeat_interval_ms: u64,
    /// After an election without a winner, a follower stands again after this long, at least.
    pub election_timeout_min_ms: u64,
    /// … and at most this long. It is the leader lease, too.
    pub election_timeout_max_ms: u64,
    /// The log does not rise above this behaviour level, so that an upgrade can be undone; 0 for no limit.
    pub behaviour_level_max: u8,
    /// Log entries between two snapshots; as many stay in the log.
    pub snapshot_log_entries: u64,
    /// Size of one log segment.
    pub log_segment_bytes: u64,
    /// Page cache of the state view.
    pub sled_cache_bytes: u64,
    /// Disk space kept in reserve. With less than that free, no new locks are granted.
    pub reserve_bytes: u64,
    /// Client connections at once.
    pub connections_max: usize,
    /// Threads that serve clients and peers; 0 for one per core. Disk and state have their own.
    pub worker_threads: usize,
    /// Part of the names in the certificates of peers; equal on all nodes.
    pub cluster_name: String,
    /// Certificate chain of the API, in PEM; empty for none, and then no TLS.
    pub tls_cert: String,
    /// Private key of `tls_cert`, in PEM.
    pub tls_key: String,
    /// Authority of client certificates; empty for none.
    pub tls_client_ca: String,
    /// Lists of client certificates that it revoked; empty for none.
    pub tls_revoked: String,
    /// Certificate of this node among its peers; empty for none, and then no TLS.
    pub peer_tls_cert: String,
    /// Private key of `peer_tls_cert`, in PEM.
    pub peer_tls_key: String,
    /// Authority of the certificates of peers.
    pub peer_tls_ca: String,
    /// Lists of those that it revoked; empty for none.
    pub peer_tls_revoked: String,
    /// Hash of a key with all rights, for administrators who lost all others; empty for none.
    pub break_glass_hash: String,
    /// Rejects callers without credentials, even while no token exists.
    pub auth_required: bool,
    /// Allows a listener on other than loopback addresses without TLS.
    pub insecure_bind: bool,
    /// Allows that with `auth_required` for peers, too: tokens then protect nothing from their network.
    pub insecure_peers: bool,
    /// Where this node writes who took, lost or forced which lock, and every change of the members;
    /// empty for nowhere. Its folder must exist.
    pub audit_file: PathBuf,
    /// `node`, or `external` for a program such as logrotate.
    pub audit_rotation: AuditRotation,
    /// Bytes of the audit file and its rotated files together; 0 for the default.
    pub audit_bytes_max: u64,
    /// `error`, `warn`, `info`, `debug` or `trace`, or a filter of the tracing crate.
    pub log_level: String,
    /// `text` or `json`.
    pub log_format: LogFormat,
    /// Collector that takes traces by OTLP over plain HTTP; empty for no traces. For builds with the
    /// feature `otel`.
    pub traces_endpoint: String,
    /// Part of the traces that begin at this node, 0 to 1, that is kept.
    pub traces_sample_ratio: f64,
    /// `service.name` of the traces.
    pub traces_service_name: String,
    /// The file that this was read from, to read it again; no setting.
    #[serde(skip)]
    pub source: Option<PathBuf>,
    /// What is valid in that file and may not be meant, a sentence each; no setting.
    #[serde(skip)]
    pub doubts: Vec<String>,
}

impl Default for Config {
    fn default() -> Self {
        let member = |id: u64| MemberConfig {
            id,
            peer_address: format!("127.0.0.1:{}", 7391 + 10 * id),
            api_address: format!("127.0.0.1:{}", 7390 + 10 * id),
        };
        Self {
            node_id: 1,
            data_dir: PathBuf::from("oarlock-data"),
            api_address: "127.0.0.1:7400".to_owned(),
            admin_address: String::new(),
            redis_address: String::new(),
            api_names: Vec::new(),
            surfaces: Vec::new(),
            peer_address: "127.0.0.1:7401".to_owned(),
            advertise_api_address: String::new(),
            advertise_peer_address: String::new(),
            members: (1..=3).map(member).collect(),
            heartbeat_interval_ms: 100,
            election_timeout_min_ms: 400,
            election_timeout_max_ms: 800,
            behaviour_level_max: 0,
            snapshot_log_entries: 50_000,
            log_segment_bytes: 16 * 1024 * 1024,
            sled_cache_bytes: 16 * 1024 * 1024,
            reserve_bytes: 64 * 1024 * 1024,
            connections_max: 10_000,
            worker_threads: 0,
            cluster_name: "oarlock".to_owned(),
            tls_cert: String::new(),
            tls_key: String::new(),
            tls_client_ca: String::new(),
            tls_revoked: String::new(),
            peer_tls_cert: String::new(),
            peer_tls_key: String::new(),
            peer_tls_ca: String::new(),
            peer_tls_revoked: String::new(),
            break_glass_hash: String::new(),
            auth_required: false,
            insecure_bind: false,
            insecure_peers: false,
            audit_file: PathBuf::new(),
            audit_rotation: AuditRotation::Node,
            audit_bytes_max: 0,
            log_level: "info".to_owned(),
            log_format: LogFormat::Text,
            traces_endpoint: String::new(),
            traces_sample_ratio: 1.0,
            traces_service_name: "oarlock".to_owned(),
            source: None,
            doubts: Vec::new(),
        }
    }
}

/// Everything that is wrong with a configuration, a sentence each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigErrors(pub Vec<String>);

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the configuration cannot be used:")?;
        self.0.iter().try_for_each(|problem| write!(f, "\n  - {problem}"))
    }
}

impl std::error::Error for ConfigErrors {}

/// Whether an address can be bound but not connected to, such as `0.0.0.0`.
pub fn is_anywhere(address: &str) -> bool {
    text::host(address).parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
}

impl Config {
    /// Whether only this machine can reach an address.
    pub fn is_loopback(address: &str) -> bool {
        let Some((host, _)) = validate::port_of(address) else { return false };
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        bare == "localhost" || bare.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }

    /// Whether other machines can reach the API without credentials until the first token is made.
    pub fn is_open_to_anybody(&self) -> bool {
        let own = [&self.api_address, &self.admin_address, &self.redis_address];
        let is_wide = |address: &&String| !address.is_empty() && !Self::is_loopback(address);
        !self.auth_required && own.iter().any(is_wide)
    }

    /// The addresses at which others reach the peer listener and the API of this node.
    pub fn advertised(&self) -> (String, String) {
        let or = |advertised: &String, bound: &String| {
            if advertised.is_empty() { bound.clone() } else { advertised.clone() }
        };
        (
            or(&self.advertise_peer_address, &self.peer_address),
            or(&self.advertise_api_address, &self.api_address),
        )
    }

    /// The hosts of all addresses of the API that this node knows, and its further names.
    pub fn known_names(&self) -> impl Iterator<Item = String> {
        let own = [&self.api_address, &self.admin_address, &self.advertise_api_address];
        let listed = self.members.iter().map(|member| &member.api_address);
        let addresses = own.into_iter().chain(listed);
        let hosts = addresses.filter_map(|address| Some(validate::port_of(address)?.0));
        hosts.chain(self.api_names.iter().map(String::as_str)).map(str::to_owned)
    }

    /// How much of the audit the node keeps.
    pub fn audit_retention(&self) -> Retention {
        match (self.audit_rotation, self.audit_bytes_max) {
            (AuditRotation::External, _) => Retention::External,
            (AuditRotation::Node, 0) => Retention::Default,
            (AuditRotation::Node, bytes) => Retention::Bytes(bytes),
        }
    }

    /// Reads a file and the environment, and checks the whole.
    pub fn load(path: Option<&Path>) -> Result<Self, ConfigErrors> {
        let bytes = path.map_or(Ok(Vec::new()), |path| {
            std::fs::read(path).map_err(|error| unreadable(path, &error))
        })?;
        let text = text::decode(&bytes)
            .map_err(|error| unreadable(path.unwrap_or(Path::new("")), &error))?;
        let variables = given::variables(std::env::vars_os(), &defaults()?)
            .map_err(|name| ConfigErrors(vec![format!("{name} is not UTF-8.")]))?;
        let empty = path.and_then(|path| given::emptiness(path, text, &variables));
        let doubts = empty.into_iter().chain(invisible::sentences(text)).collect();
        match Self::parse(text, variables) {
            Ok(config) => Ok(Self { source: path.map(Path::to_owned), doubts, ..config }),
            Err(ConfigErrors(problems)) => Err(ConfigErrors([problems, doubts].concat())),
        }
    }

    /// Reads a text and overriding variables, and checks the whole.
    pub fn parse(
        text: &str,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, ConfigErrors> {
        let mut table = text
            .parse::<toml::Table>()
            .map_err(|error| ConfigErrors(vec![given::misread(text, &error)]))?;
        let defaults = defaults()?;
        let mut unfit = given::unknown(&table, &defaults);
        unfit.extend(given::merge(&mut table, &defaults, variables));
        if !unfit.is_empty() {
            return Err(ConfigErrors(unfit));
        }
        let mut config: Self = table.try_into().map_err(|error| wrong(&error))?;
        for member in &mut config.members {
            for address in [&mut member.peer_address, &mut member.api_address] {
                *address = text::value(address).to_owned();
            }
        }
        let problems = validate::problems(&config);
        if problems.is_empty() { Ok(config) } else { Err(ConfigErrors(problems)) }
    }
}

/// Every setting with its default; the type of each tells how to read what users write.
fn defaults() -> Result<toml::Table, ConfigErrors> {
    toml::Table::try_from(Config::default()).map_err(|error| wrong(&error))
}

fn wrong(error: &dyn fmt::Display) -> ConfigErrors {
    ConfigErrors(vec![error.to_string()])
}

fn unreadable(path: &Path, error: &dyn fmt::Display) -> ConfigErrors {
    ConfigErrors(vec![format!("cannot read {}: {error}.", path.display())])
}
