//! The configuration of a node for which the authority made a certificate. Copied to the machine of the node, it is
//! complete.

use std::net::IpAddr;

/// Where clients and peers reach a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) id: u64,
    /// A name or an IP address.
    pub(super) host: String,
}

const API_PORT: u16 = 7400;
const PEER_PORT: u16 = 7401;

impl Member {
    fn at(&self, port: u16) -> String {
        match self.host.parse() {
            Ok(IpAddr::V6(ip)) => format!("[{ip}]:{port}"),
            Ok(IpAddr::V4(_)) | Err(_) => format!("{}:{port}", self.host),
        }
    }

    /// The address to listen on. The machine itself may know its name as a loopback address, so a node with a name
    /// listens everywhere, for IPv4 as well.
    fn bound(&self, port: u16) -> String {
        if self.host.parse::<IpAddr>().is_ok() { self.at(port) } else { format!("[::]:{port}") }
    }

    fn line(&self) -> String {
        let peer = self.at(PEER_PORT);
        let api = self.at(API_PORT);
        format!("  {{ id = {}, peer_address = \"{peer}\", api_address = \"{api}\" }},\n", self.id)
    }
}

/// The file `/etc/oarlock/oarlock.toml` of a node.
pub(super) fn text(node: &Member, members: &[Member], cluster_name: &str) -> String {
    let id = node.id;
    let api = node.bound(API_PORT);
    let peer = node.bound(PEER_PORT);
    let members: String = members.iter().map(Member::line).collect();
    format!(
        "# Node {id} of the cluster {cluster_name}. `oarlock pki node` writes this file anew: change its copy on the \
         node.\n# cluster/sample.toml has every setting.\n\n\
         node_id = {id}\ndata_dir = \"/var/lib/oarlock\"\napi_address = \"{api}\"\npeer_address = \"{peer}\"\n\
         members = [\n{members}]\n\n\
         cluster_name = \"{cluster_name}\"\n\
         tls_cert = \"/etc/oarlock/node-{id}.crt\"\ntls_key = \"/etc/oarlock/node-{id}.key\"\n\
         tls_client_ca = \"/etc/oarlock/ca.crt\"\ntls_revoked = \"/etc/oarlock/ca.crl\"\n\
         peer_tls_cert = \"/etc/oarlock/node-{id}.crt\"\npeer_tls_key = \"/etc/oarlock/node-{id}.key\"\n\
         peer_tls_ca = \"/etc/oarlock/ca.crt\"\npeer_tls_revoked = \"/etc/oarlock/ca.crl\"\n\n\
         auth_required = true\naudit_file = \"/var/log/oarlock/audit.log\"\n"
    )
}

#[cfg(test)]
mod tests {
    use oarlock_node::config::Config;

    use super::*;

    #[test]
    fn the_configuration_of_a_node_is_complete() {
        let hosts = ["10.0.0.1", "2001:db8::2", "locks-3.example.com"];
        let members: Vec<Member> =
            (1..).zip(hosts).map(|(id, host)| Member { id, host: host.to_owned() }).collect();
        let read = members.iter().map(|it| Config::parse(&text(it, &members, "locks"), []));
        let read = read.collect::<Result<Vec<_>, _>>().expect("valid");
        assert!(read.iter().all(|it| it.members == read[0].members && it.auth_required));
        let bound: Vec<_> = read.iter().map(|it| it.api_address.as_str()).collect();
        assert_eq!(bound, ["10.0.0.1:7400", "[2001:db8::2]:7400", "[::]:7400"]);
        assert_eq!(read[0].members[2].peer_address, "locks-3.example.com:7401");
    }
}
