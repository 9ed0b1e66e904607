//! Generates a complete configuration file for a node whose certificate the CA has signed.

use std::net::IpAddr;

/// A node's id and the host at which clients and peers reach it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) id: u64,
    /// A DNS name or an IP address.
    pub(super) host: String,
}

const API_PORT: u16 = 7400;
const PEER_PORT: u16 = 7401;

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

    /// Formats this member's line in the setting `members`.
    fn members_entry(&self) -> String {
        let peer = self.address(PEER_PORT);
        let api = self.address(API_PORT);
        format!("  {{ id = {}, peer_address = \"{peer}\", api_address = \"{api}\" }},\n", self.id)
    }
}

/// Renders `/etc/oarlock/oarlock.toml` for a node.
pub(super) fn text(node: &Member, members: &[Member], cluster_name: &str) -> String {
    let id = node.id;
    let api = node.listen_address(API_PORT);
    let peer = node.listen_address(PEER_PORT);
    let members: String = members.iter().map(Member::members_entry).collect();

    format!(
        "# Node {id} of the cluster {cluster_name}. `oarlock pki node` overwrites this file, so \
         edit the copy on the node.\n\
         # docs/reference/configuration.md describes all settings.\n\n\
         node_id = {id}\n\
         data_dir = \"/var/lib/oarlock\"\n\
         api_address = \"{api}\"\n\
         peer_address = \"{peer}\"\n\
         members = [\n\
         {members}]\n\n\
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

#[cfg(test)]
mod tests {
    use oarlock_node::config::Config;

    use super::*;

    #[test]
    fn generated_node_config_is_valid() {
        let hosts = ["10.0.0.1", "2001:db8::2", "locks-3.example.com"];
        let members: Vec<Member> =
            (1..).zip(hosts).map(|(id, host)| Member { id, host: host.to_owned() }).collect();
        let read = members.iter().map(|member| Config::parse(&text(member, &members, "locks"), []));
        let read = read.collect::<Result<Vec<_>, _>>().expect("every config is valid");
        assert!(
            read.iter().all(|config| config.members == read[0].members && config.auth_required)
        );
        let bound: Vec<_> = read.iter().map(|config| config.api_address.as_str()).collect();
        assert_eq!(bound, ["10.0.0.1:7400", "[2001:db8::2]:7400", "[::]:7400"]);
        assert_eq!(read[0].members[2].peer_address, "locks-3.example.com:7401");
    }
}
