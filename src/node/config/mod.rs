//! The node's configuration: a TOML file with overrides from environment variables.
//!
//! Every setting has a default, so an empty file runs the first of three nodes on loopback. The
//! variable `OARLOCK_X` overrides the setting `x`, and an empty variable is treated as unset.
//! `cluster/sample.toml` documents all settings, and a test keeps it equal to the defaults here.

mod coerce;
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

pub use coerce::ENVIRONMENT_PREFIX;

/// An initial member of the cluster, as listed in `members`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MemberConfig {
    pub id: u64,
    /// `host:port` of its peer listener.
    pub peer_address: String,
    /// `host:port` of its HTTP API.
    pub api_address: String,
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    #[serde(alias = "Text", alias = "TEXT")]
    Text,
    #[serde(alias = "Json", alias = "JSON")]
    Json,
}

/// Selects whether the node or an external program rotates the audit file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuditRotation {
    #[serde(alias = "Node", alias = "NODE")]
    Node,
    #[serde(alias = "External", alias = "EXTERNAL")]
    External,
}

/// The protocol of another lock system, which the node can serve on `api_address`.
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
    /// Identifies this host, and becomes the node id at bootstrap. A node that joins later takes
    /// its id from the join token.
    pub node_id: u64,
    /// Directory for the log, the snapshots and the state store.
    pub data_dir: PathBuf,
    /// `host:port` of the HTTP API.
    pub api_address: String,
    /// `host:port` of a separate listener for administration and metrics; empty to use
    /// `api_address`.
    pub admin_address: String,
    /// `host:port` of the Redis protocol listener; empty to disable it.
    pub redis_address: String,
    /// Additional host names under which browsers may reach the API while authentication is off.
    pub api_names: Vec<String>,
    /// Protocols of other lock systems that are also served on `api_address`.
    pub surfaces: Vec<Protocol>,
    /// `host:port` of the peer listener.
    pub peer_address: String,
    /// `host:port` at which clients reach the API of a node that joins; empty for `api_address`.
    pub advertise_api_address: String,
    /// `host:port` at which peers reach a node that joins; empty for `peer_address`.
    pub advertise_peer_address: String,
    /// The initial members, equal on all nodes that bootstrap. A joining node contacts these nodes.
    pub members: Vec<MemberConfig>,
    /// Interval between the leader's heartbeats, at which the lease clock also advances.
    pub heartbeat_interval_ms: u64,
    /// Minimum time before a follower campaigns again after an election without a winner.
    pub election_timeout_min_ms: u64,
    /// Maximum of that time. It is also the leader lease.
    pub election_timeout_max_ms: u64,
    /// Pins the feature level of the log, so that a downgrade remains possible; 0 for no limit.
    pub behaviour_level_max: u8,
    /// Number of log entries between two snapshots. At least as many are kept in the log.
    pub snapshot_log_entries: u64,
    /// Size of one log segment.
    pub log_segment_bytes: u64,
    /// Size of the state store's page cache.
    pub sled_cache_bytes: u64,
    /// Size of the disk reserve. No new locks are granted while less than this is free.
    pub reserve_bytes: u64,
    /// Maximum number of concurrent client connections.
    pub connections_max: usize,
    /// Threads that serve clients and peers; 0 for one per core. Storage has dedicated threads.
    pub worker_threads: usize,
    /// The cluster name in peer certificates; equal on all nodes.
    pub cluster_name: String,
    /// PEM certificate chain of the API; empty to disable TLS.
    pub tls_cert: String,
    /// Private key of `tls_cert`, in PEM.
    pub tls_key: String,
    /// CA for client certificates; empty for none.
    pub tls_client_ca: String,
    /// CRLs for client certificates; empty for none.
    pub tls_revoked: String,
    /// This node's certificate for peer connections; empty to disable TLS between peers.
    pub peer_tls_cert: String,
    /// Private key of `peer_tls_cert`, in PEM.
    pub peer_tls_key: String,
    /// CA for peer certificates.
    pub peer_tls_ca: String,
    /// CRLs for peer certificates; empty for none.
    pub peer_tls_revoked: String,
    /// Hash of an emergency token with all permissions; empty for none.
    pub break_glass_hash: String,
    /// Rejects unauthenticated clients, even while no access token exists.
    pub auth_required: bool,
    /// Allows plaintext listeners on addresses other than loopback.
    pub insecure_bind: bool,
    /// Allows a plaintext peer listener together with `auth_required`. Any host on the peer network
    /// can then bypass authentication.
    pub insecure_peers: bool,
    /// Path of the audit log, which records lock operations and membership changes; empty to
    /// disable it. Its directory must exist.
    pub audit_file: PathBuf,
    /// `node`, or `external` for a program such as logrotate.
    pub audit_rotation: AuditRotation,
    /// Maximum total size of the audit file and its rotated files; 0 for the default.
    pub audit_bytes_max: u64,
    /// `error`, `warn`, `info`, `debug` or `trace`, or a filter of the tracing crate.
    pub log_level: String,
    /// `text` or `json`.
    pub log_format: LogFormat,
    /// OTLP collector for traces, over plain HTTP; empty to disable tracing. Requires the `otel`
    /// feature.
    pub traces_endpoint: String,
    /// Fraction, from 0 to 1, of the traces starting at this node that are sampled.
    pub traces_sample_ratio: f64,
    /// `service.name` of the traces.
    pub traces_service_name: String,
    /// Path of the file from which this was loaded, for reloading. Not a setting.
    #[serde(skip)]
    pub source: Option<PathBuf>,
    /// Warnings about content that is valid but probably unintended. Not a setting.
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

/// All errors in a configuration, one message each.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConfigErrors(pub Vec<String>);

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the configuration cannot be used:")?;
        self.0.iter().try_for_each(|problem| write!(f, "\n  - {problem}"))
    }
}

impl std::error::Error for ConfigErrors {}

/// Returns whether an address is a wildcard such as `0.0.0.0`, which others cannot connect to.
pub fn is_anywhere(address: &str) -> bool {
    text::host(address).parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified())
}

impl Config {
    /// Returns whether an address is reachable only from this host.
    pub fn is_loopback(address: &str) -> bool {
        let Some((host, _)) = validate::port_of(address) else { return false };
        let bare = host.trim_start_matches('[').trim_end_matches(']');
        bare == "localhost" || bare.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }

    /// Returns whether other hosts can use the API unauthenticated until the first token is
    /// created.
    pub fn is_open_to_anybody(&self) -> bool {
        let own = [&self.api_address, &self.admin_address, &self.redis_address];
        let is_wide = |address: &&String| !address.is_empty() && !Self::is_loopback(address);
        !self.auth_required && own.iter().any(is_wide)
    }

    /// Returns the advertised peer address and API address, in this order.
    pub fn advertised(&self) -> (String, String) {
        let or = |advertised: &String, bound: &String| {
            if advertised.is_empty() { bound.clone() } else { advertised.clone() }
        };
        (
            or(&self.advertise_peer_address, &self.peer_address),
            or(&self.advertise_api_address, &self.api_address),
        )
    }

    /// Returns the hosts of all configured API addresses, and `api_names`.
    pub fn known_names(&self) -> impl Iterator<Item = String> {
        let own = [&self.api_address, &self.admin_address, &self.advertise_api_address];
        let listed = self.members.iter().map(|member| &member.api_address);
        let addresses = own.into_iter().chain(listed);
        let hosts = addresses.filter_map(|address| Some(validate::port_of(address)?.0));
        hosts.chain(self.api_names.iter().map(String::as_str)).map(str::to_owned)
    }

    /// Returns the retention policy of the audit log.
    pub fn audit_retention(&self) -> Retention {
        match (self.audit_rotation, self.audit_bytes_max) {
            (AuditRotation::External, _) => Retention::External,
            (AuditRotation::Node, 0) => Retention::Default,
            (AuditRotation::Node, bytes) => Retention::Bytes(bytes),
        }
    }

    /// Loads and validates the configuration from a file and the process environment.
    pub fn load(path: Option<&Path>) -> Result<Self, ConfigErrors> {
        let bytes = path.map_or(Ok(Vec::new()), |path| {
            std::fs::read(path).map_err(|error| unreadable(path, &error))
        })?;
        let text = text::decode(&bytes)
            .map_err(|error| unreadable(path.unwrap_or(Path::new("")), &error))?;
        let variables = coerce::variables(std::env::vars_os(), &defaults()?)
            .map_err(|name| ConfigErrors(vec![format!("{name} is not UTF-8.")]))?;
        let empty = path.and_then(|path| coerce::empty_file_warning(path, text, &variables));
        let doubts = empty.into_iter().chain(invisible::warnings(text)).collect();
        match Self::parse(text, variables) {
            Ok(config) => Ok(Self { source: path.map(Path::to_owned), doubts, ..config }),
            Err(ConfigErrors(problems)) => Err(ConfigErrors([problems, doubts].concat())),
        }
    }

    /// Parses and validates the configuration from TOML text and environment variables.
    pub fn parse(
        text: &str,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, ConfigErrors> {
        let mut table = text
            .parse::<toml::Table>()
            .map_err(|error| ConfigErrors(vec![coerce::describe_syntax_error(text, &error)]))?;
        let defaults = defaults()?;
        let mut unfit = coerce::unknown(&table, &defaults);
        unfit.extend(coerce::merge(&mut table, &defaults, variables));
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

/// Returns every setting with its default value, whose type guides the coercion of strings.
fn defaults() -> Result<toml::Table, ConfigErrors> {
    toml::Table::try_from(Config::default()).map_err(|error| wrong(&error))
}

fn wrong(error: &dyn fmt::Display) -> ConfigErrors {
    ConfigErrors(vec![error.to_string()])
}

fn unreadable(path: &Path, error: &dyn fmt::Display) -> ConfigErrors {
    ConfigErrors(vec![format!("cannot read {}: {error}.", path.display())])
}
