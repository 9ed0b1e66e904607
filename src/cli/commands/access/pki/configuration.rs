//! Generates a complete configuration file for a node whose certificate the CA has signed.
//!
//! The generated files are the master copies, from which a restore configures new machines. The
//! operator adds settings to them, so an existing file is edited in place and never generated again.

use std::net::IpAddr;
use std::ops::Range;

use oarlock_node::config::MemberConfig;
use serde::Deserialize;
use toml::Spanned;

/// A node's id and the host at which clients and peers reach it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) id: u64,
    /// A DNS name or an IP address.
    pub(super) host: String,
}

const API_PORT: u16 = 7400;
const PEER_PORT: u16 = 7401;

/// The advice in the first line of a file.
const EDIT_ADVICE: &str = "Edit this file in the CA's directory, and copy it to the node.";

/// The settings of an existing file that depend on the certificates, with their positions. Each has
/// a default or an environment variable, so a file may omit it.
#[derive(Deserialize)]
struct ExistingSettings {
    /// A number, which a node also accepts in quotes.
    node_id: Option<Spanned<toml::Value>>,
    api_address: Option<Spanned<String>>,
    peer_address: Option<Spanned<String>>,
    admin_address: Option<Spanned<String>>,
    redis_address: Option<Spanned<String>>,
    advertise_api_address: Option<Spanned<String>>,
    advertise_peer_address: Option<Spanned<String>>,
    members: Option<Spanned<Vec<ExistingEntry>>>,
}

/// A [`MemberConfig`] with positions.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ExistingEntry {
    id: Spanned<u64>,
    peer_address: Spanned<String>,
    api_address: Spanned<String>,
}

/// A range of a file's text, and its replacement.
type Edit = (Range<usize>, String);

impl Member {
    /// Returns the address at which others connect to a port of this member.
    fn address(&self, port: u16) -> String {
        match self.host.parse() {
            Ok(IpAddr::V6(ip)) => format!("[{ip}]:{port}"),
            Ok(IpAddr::V4(_)) | Err(_) => format!("{}:{port}", self.host),
        }
    }

    /// Returns the listen address. A host may resolve its own name to loopback, so a node with a
    /// DNS name other than `localhost` listens on all IPv6 and IPv4 addresses.
    fn listen_address(&self, port: u16) -> String {
        let is_literal = self.host == "localhost" || self.host.parse::<IpAddr>().is_ok();
        if is_literal { self.address(port) } else { format!("[::]:{port}") }
    }

    /// Returns this member's element of the setting `members`. The addresses in its existing file
    /// take precedence, because the operator may have chosen DNS names, other ports or a network for
    /// the peers. After a move, only the ports are still valid.
    pub(super) fn members_entry(&self, file: Option<&ExistingFile>) -> MemberConfig {
        let Some(file) = file else {
            let (peer_address, api_address) = (self.address(PEER_PORT), self.address(API_PORT));
            return MemberConfig { id: self.id, peer_address, api_address };
        };

        // A node that has joined a cluster need not be among its own `members`.
        let (settings, entry) = (&file.settings, file.own_entry());
        let address = |listed, advertised: &Option<_>, listener: &Option<_>, default_port| {
            let known = [listed, advertised.as_ref()].into_iter().flatten().find_map(split);
            match known {
                Some((host, port)) if !file.is_moved_to(self) => {
                    Self { id: self.id, host: host.to_owned() }.address(port)
                }
                _ => {
                    let address = known.or_else(|| split(listener.as_ref()?));
                    self.address(address.map_or(default_port, |(_, port)| port))
                }
            }
        };
        MemberConfig {
            id: self.id,
            peer_address: address(
                entry.map(|entry| &entry.peer_address),
                &settings.advertise_peer_address,
                &settings.peer_address,
                PEER_PORT,
            ),
            api_address: address(
                entry.map(|entry| &entry.api_address),
                &settings.advertise_api_address,
                &settings.api_address,
                API_PORT,
            ),
        }
    }
}

/// Returns the host and the port of an address, or `None` if the setting is empty or invalid.
fn split(address: &Spanned<String>) -> Option<(&str, u16)> {
    let (host, port) = address.get_ref().trim().rsplit_once(':')?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

/// Whether a listener can bind to this host on every machine.
fn exists_on_every_machine(host: &str) -> bool {
    host == "localhost"
        || host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified() || ip.is_loopback())
}

/// Formats the setting `members` as `[[members]]` tables.
fn members_tables(entries: &[MemberConfig]) -> String {
    let tables = entries.iter().map(|MemberConfig { id, peer_address: peer, api_address: api }| {
        format!("[[members]]\nid = {id}\npeer_address = \"{peer}\"\napi_address = \"{api}\"")
    });
    tables.collect::<Vec<_>>().join("\n\n")
}

/// Formats the value of the setting `members`.
fn members_array(entries: &[MemberConfig]) -> String {
    let mut lines = vec!["[".to_owned()];
    for MemberConfig { id, peer_address: peer, api_address: api } in entries {
        lines.push(format!(
            "  {{ id = {id}, peer_address = \"{peer}\", api_address = \"{api}\" }},"
        ));
    }
    lines.join("\n") + "\n]"
}

/// Renders `/etc/oarlock/oarlock.toml` for a node.
pub(super) fn text(node: &Member, members: &[MemberConfig], cluster_name: &str) -> String {
    let id = node.id;
    let api = node.listen_address(API_PORT);
    let peer = node.listen_address(PEER_PORT);
    let members = members_array(members);

    format!(
        "# Node {id} of the cluster {cluster_name}. {EDIT_ADVICE}\n\
         # docs/reference/configuration.md describes all settings.\n\n\
         node_id = {id}\n\
         data_dir = \"/var/lib/oarlock\"\n\
         api_address = \"{api}\"\n\
         peer_address = \"{peer}\"\n\
         members = {members}\n\n\
         cluster_name = \"{cluster_name}\"\n\
         tls_cert = \"/etc/oarlock/node-{id}.crt\"\n\
         tls_key = \"/etc/oarlock/node-{id}.key\"\n\
         tls_client_ca = \"/etc/oarlock/ca.crt\"\n\
         tls_revoked = \"/etc/oarlock/ca.crl\"\n\
         peer_tls_cert = \"/etc/oarlock/node-{id}.crt\"\n\
         peer_tls_key = \"/etc/oarlock/node-{id}.key\"\n\
         peer_tls_ca = \"/etc/oarlock/ca.crt\"\n\
         peer_tls_revoked = \"/etc/oarlock/ca.crl\"\n\n\
         auth_required = true\n\
         audit_file = \"/var/log/oarlock/audit.log\"\n"
    )
}

/// The configuration file of a node, or of its predecessor on the same host.
pub(super) struct ExistingFile {
    text: String,
    settings: ExistingSettings,
    /// The ID of the node that the file describes.
    former_id: u64,
    /// The host of that node, if it is known.
    former_host: Option<String>,
}

impl ExistingFile {
    /// Parses the file `node-{file_id}.toml`. `certified_host` returns the host in the present
    /// certificate of a node. The addresses in the file do not show whether a node moves, because
    /// the operator may have changed them.
    pub(super) fn parse(
        text: String,
        file_id: u64,
        certified_host: impl FnOnce(u64) -> Option<String>,
    ) -> Result<Self, toml::de::Error> {
        let settings: ExistingSettings = toml::from_str(&text)?;
        let written_id = settings.node_id.as_ref().and_then(|id| id.get_ref().as_integer());
        let former_id = written_id.map_or(file_id, i64::cast_unsigned);
        let mut file = Self { text, settings, former_id, former_host: certified_host(former_id) };

        // The certificate is missing if the file was copied to the directory of a new CA.
        if file.former_host.is_none() {
            let listed = file.own_entry().and_then(|entry| split(&entry.api_address));
            file.former_host = listed.map(|(host, _)| host.to_owned());
        }
        Ok(file)
    }

    fn entries(&self) -> impl Iterator<Item = &ExistingEntry> {
        self.settings.members.iter().flat_map(Spanned::get_ref)
    }

    fn own_entry(&self) -> Option<&ExistingEntry> {
        self.entries().find(|entry| *entry.id.get_ref() == self.former_id)
    }

    /// Whether `node` is on another host than the node that the file describes.
    pub(super) fn is_moved_to(&self, node: &Member) -> bool {
        self.former_host.as_ref().is_some_and(|host| *host != node.host)
    }

    /// Returns the text with the ID and the addresses of `node`, and with these members. All other
    /// settings and comments stay.
    pub(super) fn updated(&self, node: &Member, members: &[MemberConfig]) -> String {
        let mut edits = self.membership_edits(node.id, members);
        if self.is_moved_to(node) {
            edits.extend(self.move_edits(node));
        }

        // Edit from the end, so that the remaining positions stay valid.
        edits.sort_by_key(|(span, _)| (span.start, span.end));
        let line_ending = if self.text.contains("\r\n") { "\r\n" } else { "\n" };
        let mut text = self.text.clone();
        for (span, value) in edits.into_iter().rev() {
            text.replace_range(span, &value.replace('\n', line_ending));
        }

        // The first line and the names of the certificate's files also have the ID.
        let (former_id, id) = (self.former_id, node.id);
        text.replace(&format!("# Node {former_id} of"), &format!("# Node {id} of"))
            .replace(&format!("node-{former_id}.crt"), &format!("node-{id}.crt"))
            .replace(&format!("node-{former_id}.key"), &format!("node-{id}.key"))
    }

    /// Sets `node_id` and `members`. Adds them if they are missing, because a restore needs both.
    fn membership_edits(&self, id: u64, members: &[MemberConfig]) -> Vec<Edit> {
        let tables = self.span_of_member_tables();
        // A setting after a `[[members]]` header would belong to that table.
        let end = tables.as_ref().map_or(self.text.len(), |tables| tables.start);
        let addition = |setting: String| (end..end, format!("\n{setting}\n"));

        let mut edits = vec![match &self.settings.node_id {
            Some(node_id) => (node_id.span(), id.to_string()),
            None => addition(format!("node_id = {id}")),
        }];

        // An unchanged list keeps its layout and its comments.
        let listed = self.entries().map(|entry| MemberConfig {
            id: *entry.id.get_ref(),
            peer_address: entry.peer_address.get_ref().clone(),
            api_address: entry.api_address.get_ref().clone(),
        });
        if !listed.eq(members.iter().cloned()) {
            edits.push(match (tables, &self.settings.members) {
                (Some(tables), _) => (tables, members_tables(members)),
                (None, Some(array)) => (array.span(), members_array(members)),
                (None, None) => addition(format!("members = {}", members_array(members))),
            });
        }
        edits
    }

    /// Returns the range from the first `[[members]]` header to the last value of these tables, or
    /// `None` if the file has no such header.
    fn span_of_member_tables(&self) -> Option<Range<usize>> {
        let start = self.settings.members.as_ref()?.span().start;
        let values = self.entries().flat_map(|entry| {
            [entry.id.span(), entry.peer_address.span(), entry.api_address.span()]
        });
        let end = values.map(|span| span.end).max()?;
        self.text[start..].starts_with("[[").then_some(start..end)
    }

    /// Replaces the host in each address of the former machine. The ports stay.
    fn move_edits(&self, node: &Member) -> Vec<Edit> {
        let settings = &self.settings;
        let listeners = [
            &settings.api_address,
            &settings.peer_address,
            &settings.admin_address,
            &settings.redis_address,
        ];
        let mut edits = Vec::new();
        for address in listeners.into_iter().flatten() {
            let Some((host, port)) = split(address) else { continue };
            if self.former_host.as_deref() == Some(host) || !exists_on_every_machine(host) {
                edits.push((address.span(), format!("\"{}\"", node.listen_address(port))));
            }
        }

        let advertised = [&settings.advertise_api_address, &settings.advertise_peer_address];
        for address in advertised.into_iter().flatten() {
            let Some((_, port)) = split(address) else { continue };
            edits.push((address.span(), format!("\"{}\"", node.address(port))));
        }
        edits
    }
}

#[cfg(test)]
mod tests {
    use oarlock_node::config::Config;

    use super::*;

    #[test]
    fn generated_node_config_is_valid() {
        let hosts = ["10.0.0.1", "2001:db8::2", "locks-3.example.com"];
        let members: Vec<Member> =
            (1..).zip(hosts).map(|(id, host)| Member { id, host: host.to_owned() }).collect();
        let read = members.iter().map(|member| Config::parse(&generated(member, &members), []));
        let read = read.collect::<Result<Vec<_>, _>>().expect("every config is valid");
        assert!(
            read.iter().all(|config| config.members == read[0].members && config.auth_required)
        );
        let bound: Vec<_> = read.iter().map(|config| config.api_address.as_str()).collect();
        assert_eq!(bound, ["10.0.0.1:7400", "[2001:db8::2]:7400", "[::]:7400"]);
        assert_eq!(read[0].members[2].peer_address, "locks-3.example.com:7401");
    }

    fn member(id: u64, host: &str) -> Member {
        Member { id, host: host.to_owned() }
    }

    fn generated(node: &Member, members: &[Member]) -> String {
        let entries: Vec<_> = members.iter().map(|member| member.members_entry(None)).collect();
        text(node, &entries, "locks")
    }

    /// Updates the file of node 1 on `former_host` for the first member. The others have no file.
    fn updated(existing: String, former_host: &str, members: &[Member]) -> String {
        let file = ExistingFile::parse(existing, 1, |_| Some(former_host.to_owned()))
            .expect("the file is valid");
        let mut entries = vec![members[0].members_entry(Some(&file))];
        entries.extend(members[1..].iter().map(|member| member.members_entry(None)));
        file.updated(&members[0], &entries)
    }

    #[test]
    fn update_keeps_edits_of_operator() {
        let members = [member(1, "2001:db8::1"), member(2, "10.0.0.2"), member(3, "10.0.0.3")];
        let edits: [fn(String) -> String; 7] = [
            |text| text + "# For the shop.\nredis_address = \"[::]:7402\"\n",
            |text| text.replace("/var/lib/oarlock", "/data").replace("auth_required = true\n", ""),
            |text| text.replace("\napi_address = \"[2001:db8::1]", "\napi_address = \"[::]"),
            |text| text.replace("::1]:7401", "::9]:8401").replace("::1]:7400", "::1]:8400"),
            |text| {
                text.replace("api_address = \"[2001:db8::1]:7400\" }", "api_address = \"n1:1\" }")
            },
            |text| format!("\u{feff}{text}"),
            |text| text.replace('\n', "\r\n"),
        ];
        for edit in edits {
            let existing = edit(generated(&members[0], &members[..2]));
            let expected = edit(generated(&members[0], &members));
            assert_eq!(updated(existing, "2001:db8::1", &members), expected);
        }
    }

    #[test]
    fn update_follows_new_host_or_id() {
        let old = [member(1, "10.0.0.1")];
        let existing = generated(&old[0], &old);
        for new in [[member(1, "locks.example.com")], [member(14, "10.0.0.1")]] {
            assert_eq!(updated(existing.clone(), "10.0.0.1", &new), generated(&new[0], &new));
        }
    }

    #[test]
    fn move_replaces_only_hosts_of_former_machine() {
        let file = |host: &str, peer_host: &str| {
            format!(
                "node_id = 1\napi_address = \"0.0.0.0:8400\"\npeer_address = \"{peer_host}:8401\"\n\
                 redis_address = \"{host}:6379\"\nadmin_address = \"127.0.0.1:8403\"\n\
                 advertise_api_address = \"{host}:8400\"\nmembers = [\n  \
                 {{ id = 1, peer_address = \"{peer_host}:8401\", api_address = \"{host}:8400\" }},\n]"
            )
        };
        let moved = updated(file("10.0.0.1", "192.168.0.1"), "10.0.0.1", &[member(1, "10.0.0.9")]);
        assert_eq!(moved, file("10.0.0.9", "10.0.0.9"));
    }

    #[test]
    fn every_form_of_members_and_id_is_updated() {
        let members = [member(1, "10.0.0.1"), member(2, "10.0.0.2")];
        let expected = members.each_ref().map(|member| member.members_entry(None));
        let tables = "[[members]] # Lost.\nid = 8\npeer_address = 'a:1'\napi_address = 'a:2'\n\n  \
                      [[ members ]]\napi_address = 'b:2'\npeer_address = 'b:1'\nid = 9 # Last.";
        for id in ["node_id = 1\n", "node_id = \"1\"\n", ""] {
            for listed in [tables, "members = []", "# No final newline."] {
                let existing = format!("{id}cluster_name = 'kept'\n{listed}");
                let text = updated(existing, "10.0.0.1", &members);
                let config =
                    Config::parse(&text, []).unwrap_or_else(|error| panic!("{error}{text}"));
                assert_eq!(config.members, expected, "{text}");
                assert!(text.contains("node_id = 1") && text.contains("'kept'"), "{text}");
                assert_eq!(updated(text.clone(), "10.0.0.1", &members), text);
            }
        }
    }
}
