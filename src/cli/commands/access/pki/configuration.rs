//! Generates a complete configuration file for a node whose certificate the CA has signed.
//!
//! The generated files are the master copies, from which a restore configures new machines. The
//! operator adds settings to them, so an existing file is edited in place and never generated again.

use std::net::IpAddr;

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
/// The advice in the files of releases up to 0.5.0.
const FORMER_EDIT_ADVICE: &str =
    "`oarlock pki node` overwrites this file, so edit the copy on the node.";

/// The settings of an existing file that depend on the certificates, with their positions.
#[derive(Deserialize)]
struct ExistingSettings {
    node_id: Spanned<u64>,
    api_address: Option<Spanned<String>>,
    peer_address: Option<Spanned<String>>,
    members: Spanned<Vec<MemberConfig>>,
}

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

    /// Returns this member's element of the setting `members`. The one in its existing file takes
    /// precedence, because the operator may have chosen other ports or a network for the peers.
    pub(super) fn members_entry(&self, file: Option<&ExistingFile>) -> MemberConfig {
        match file.and_then(|file| file.entry_at(&self.host)) {
            Some(entry) => MemberConfig { id: self.id, ..entry.clone() },
            None => MemberConfig {
                id: self.id,
                peer_address: self.address(PEER_PORT),
                api_address: self.address(API_PORT),
            },
        }
    }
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
}

impl ExistingFile {
    pub(super) fn parse(text: String) -> Result<Self, String> {
        let settings = toml::from_str(&text).map_err(|error| error.to_string())?;
        // Tables in the form `[[members]]` have no single value that could be replaced.
        if text.lines().any(|line| line.trim_start().starts_with("[[")) {
            return Err("write the members as one array, `members = [{ id = 1, … }]`".to_owned());
        }
        Ok(Self { text, settings })
    }

    /// Returns the element of `members` that clients reach at `host`.
    fn entry_at(&self, host: &str) -> Option<&MemberConfig> {
        self.settings.members.get_ref().iter().find(|entry| {
            let listed_host = entry.api_address.rsplit_once(':').map(|(host, _)| host);
            listed_host.is_some_and(|listed_host| listed_host.trim_matches(['[', ']']) == host)
        })
    }

    /// Returns the text with the ID and the addresses of `node`, and with these members. All other
    /// settings and comments stay.
    pub(super) fn updated(&self, node: &Member, members: &[MemberConfig]) -> String {
        let settings = &self.settings;
        let mut edits = vec![(settings.node_id.span(), node.id.to_string())];
        if settings.members.get_ref() != members {
            edits.push((settings.members.span(), members_array(members)));
        }

        // The operator may have chosen other listen addresses, which are valid until the node moves.
        if self.entry_at(&node.host).is_none() {
            let listeners =
                [(&settings.api_address, API_PORT), (&settings.peer_address, PEER_PORT)];
            for (address, port) in listeners {
                let Some(address) = address else { continue };
                edits.push((address.span(), format!("\"{}\"", node.listen_address(port))));
            }
        }

        // Edit from the end, so that the remaining positions stay valid.
        edits.sort_unstable_by_key(|(span, _)| span.start);
        let mut text = self.text.clone();
        for (span, value) in edits.into_iter().rev() {
            text.replace_range(span, &value);
        }

        // The first line and the names of the certificate's files also have the ID.
        let (former_id, id) = (settings.node_id.get_ref(), node.id);
        text.replace(&format!("# Node {former_id} of"), &format!("# Node {id} of"))
            .replace(&format!("node-{former_id}.crt"), &format!("node-{id}.crt"))
            .replace(&format!("node-{former_id}.key"), &format!("node-{id}.key"))
            .replace(FORMER_EDIT_ADVICE, EDIT_ADVICE)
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

    /// Updates the file of the first member. The others have no file.
    fn updated(existing: String, members: &[Member]) -> String {
        let file = ExistingFile::parse(existing).expect("the file is valid");
        let mut entries = vec![members[0].members_entry(Some(&file))];
        entries.extend(members[1..].iter().map(|member| member.members_entry(None)));
        file.updated(&members[0], &entries)
    }

    #[test]
    fn update_keeps_edits_of_operator() {
        let members = [member(1, "2001:db8::1"), member(2, "10.0.0.2"), member(3, "10.0.0.3")];
        let edits: [fn(String) -> String; 5] = [
            |text| text + "# For the shop.\nredis_address = \"[::]:7402\"\n",
            |text| text.replace("/var/lib/oarlock", "/data").replace("auth_required = true\n", ""),
            |text| text.replace("\napi_address = \"[2001:db8::1]", "\napi_address = \"[::]"),
            |text| text.replace("::1]:7401", "::9]:8401").replace("::1]:7400", "::1]:8400"),
            |text| format!("\u{feff}{text}"),
        ];
        for edit in edits {
            let existing = edit(generated(&members[0], &members[..2]));
            assert_eq!(updated(existing, &members), edit(generated(&members[0], &members)));
        }
    }

    #[test]
    fn update_follows_new_host_or_id() {
        let old = [member(1, "10.0.0.1")];
        let existing = generated(&old[0], &old).replace(EDIT_ADVICE, FORMER_EDIT_ADVICE);
        for new in [[member(1, "locks.example.com")], [member(14, "10.0.0.1")]] {
            assert_eq!(updated(existing.clone(), &new), generated(&new[0], &new));
        }
    }

    #[test]
    fn file_that_cannot_be_updated_is_rejected() {
        let tables =
            "node_id = 1\n[[members]]\nid = 2\npeer_address = \"a:1\"\napi_address = \"a:2\"";
        for existing in ["node_id = ", "node_id = 1", tables] {
            assert!(ExistingFile::parse(existing.to_owned()).is_err(), "{existing}");
        }
    }
}
