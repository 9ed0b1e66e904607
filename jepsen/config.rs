//! The configuration file of a test node.

use std::fmt;
use std::path::Path;

/// An entry of the setting `members`.
#[derive(Debug, Clone)]
pub struct Member {
    pub id: u64,
    pub peer_address: String,
    pub api_address: String,
}

/// The settings of one node, which display as TOML.
///
/// This is not the server's own `Config`, because tests also start earlier releases, which reject
/// the settings that they do not know.
#[derive(Debug)]
pub struct NodeConfig<'a> {
    pub node_id: u64,
    pub data_dir: &'a Path,
    pub api_address: &'a str,
    pub peer_address: &'a str,
    pub members: &'a [Member],
    /// Further settings, as lines of TOML.
    pub settings: &'a str,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { id, peer_address, api_address } = self;
        write!(
            f,
            r#"{{ id = {id}, peer_address = "{peer_address}", api_address = "{api_address}" }}"#
        )
    }
}

impl fmt::Display for NodeConfig<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let members: Vec<String> = self.members.iter().map(Member::to_string).collect();

        writeln!(f, "node_id = {}", self.node_id)?;
        writeln!(f, "data_dir = \"{}\"", self.data_dir.display())?;
        writeln!(f, "api_address = \"{}\"", self.api_address)?;
        writeln!(f, "peer_address = \"{}\"", self.peer_address)?;
        writeln!(f, "members = [{}]", members.join(", "))?;
        writeln!(f, "{}", self.settings)
    }
}
