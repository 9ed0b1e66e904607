//! `oarlock pki node` and `pki forget`: node certificates and the matching configuration files.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;

use oarlock_tls::name;
use oarlock_tls::pem::{TlsFileError, certificates};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, SanType};

use super::authority::cluster_name;
use super::configuration::{self, Member};
use super::{DAY, LIST, at, failed, list, revoked_before, sign, write};
use crate::cli::commands::access::renewal_reminder::reminder;
use crate::cli::flags::warning::warn;
use crate::cli::{CliError, print};

/// Subject alternative names that every node certificate includes.
const ALWAYS: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// Validity of the initial CRL, in days.
const LIST_DAYS: u32 = 365;

/// Creates or renews a node certificate. If `hosts` is empty, the hosts of the existing certificate
/// are retained.
pub(super) fn node(dir: &Path, id: u64, hosts: &[String], days: u32) -> Result<(), CliError> {
    let cluster_name = cluster_name(dir)?;
    let present = hosts_of(dir, id, &cluster_name);
    let (hosts, present) = if hosts.is_empty() {
        let present = present?;
        (present.clone().unwrap_or_default(), present)
    } else {
        (hosts.to_vec(), present.ok().flatten())
    };
    let mut params = CertificateParams::default();
    let own = name::of_node(id, &cluster_name);
    params.distinguished_name.push(DnType::CommonName, own.clone());
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let names = [own.as_str()].into_iter().chain(ALWAYS);
    for host in names.chain(hosts.iter().map(String::as_str)) {
        params.subject_alt_names.push(alternative(host)?);
    }
    sign(dir, &format!("node-{id}"), params, days)?;
    let is_first = !dir.join(LIST).exists();
    if is_first {
        write(&dir.join(LIST), &list(dir, &revoked_before(dir)?, LIST_DAYS)?, 0o644)?;
    }
    let listed = configure(dir, &cluster_name)?;
    print(&next_steps(dir, id, &hosts, present.as_deref(), &listed));
    print(&format!("{}\n", reminder("The certificate", DAY * days)));
    if is_first {
        let list = format!("The revocation list {LIST}, which `oarlock pki revoke` renews,");
        print(&format!("{}\n", reminder(&list, DAY * LIST_DAYS)));
    }
    Ok(())
}

/// Removes a node from the generated configurations, which list every node whose key is in the
/// directory.
pub(super) fn forget(dir: &Path, id: u64) -> Result<(), CliError> {
    let cluster_name = cluster_name(dir)?;
    let file = |extension: &str| dir.join(format!("node-{id}.{extension}"));
    if !file("crt").exists() {
        return Err(CliError::usage(format!("{} has no certificate for node {id}", dir.display())));
    }
    // `pki revoke` may have renamed the key already.
    if file("key").exists() {
        fs::rename(file("key"), file("key-forgotten")).map_err(at(&file("key")))?;
    }
    if file("toml").exists() {
        fs::remove_file(file("toml")).map_err(at(&file("toml")))?;
    }
    let listed: Vec<String> = configure(dir, &cluster_name)?.iter().map(u64::to_string).collect();
    print(&format!(
        "The configuration files in {} now list these nodes: {}. Copy the `members` setting to \
         each node; it takes effect at the next start.\n\
         The certificate of node {id} stays valid until you run `oarlock pki revoke node-{id}`.\n",
        dir.display(),
        listed.join(", ")
    ));
    Ok(())
}

fn alternative(host: &str) -> Result<SanType, CliError> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(SanType::IpAddress(ip));
    }
    let name = host.try_into().map_err(|error| failed(&format!("--host {host}"), error))?;
    Ok(SanType::DnsName(name))
}

/// Returns instructions for deploying the files. `listed` has the IDs of the members in the
/// configurations.
fn next_steps(
    dir: &Path,
    id: u64,
    hosts: &[String],
    present: Option<&[String]>,
    listed: &[u64],
) -> String {
    let is_loopback = hosts.iter().all(|host| ALWAYS.contains(&host.as_str()));
    let dir = dir.display();
    let mut text = if hosts.is_empty() {
        format!(
            "{dir}/node-{id}.crt is valid only for loopback; specify the node's address with \
             --host\n"
        )
    } else {
        format!("{dir}/node-{id}.crt is valid for {}\n", hosts.join(", "))
    };
    let gone: Vec<&str> = present
        .unwrap_or_default()
        .iter()
        .filter(|host| !hosts.contains(host))
        .map(String::as_str)
        .collect();
    if !gone.is_empty() {
        let _ = writeln!(text, "It is no longer valid for {}", gone.join(", "));
    }
    if present.is_some() {
        let _ = writeln!(
            text,
            "Copy {dir}/node-{id}.crt over the old certificate on node {id}, usually \
             /etc/oarlock/node-{id}.crt. The node reloads it within five seconds."
        );
    } else if !hosts.is_empty() && is_loopback && !listed.contains(&id) {
        text.push_str(
            "No configuration file was written, because the other nodes cannot reach a loopback \
             address.\n",
        );
    } else if !hosts.is_empty() {
        let listed = listed.len();
        if listed < 3 {
            let _ = writeln!(
                text,
                "The configuration files list only {listed} of the three nodes that a cluster \
                 needs. Each node needs its own host; on one machine, use 127.0.0.1, 127.0.0.2 and \
                 127.0.0.3."
            );
        }
        let _ = writeln!(
            text,
            "Create the certificates of all nodes first, because each configuration file lists all \
             nodes. Then copy these files to node {id}:"
        );
        let names = [&format!("node-{id}.crt"), &format!("node-{id}.key"), "ca.crt", LIST];
        for name in names {
            let _ = writeln!(text, "  {dir}/{name} -> /etc/oarlock/{name}");
        }
        let _ = writeln!(text, "  {dir}/node-{id}.toml -> /etc/oarlock/oarlock.toml");
    }
    text
}

/// Returns the hosts in a node's existing certificate, or `None` if it has no certificate.
fn hosts_of(dir: &Path, id: u64, cluster_name: &str) -> Result<Option<Vec<String>>, CliError> {
    let path = dir.join(format!("node-{id}.crt"));
    let text = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.map_err(at(&path))?,
    };
    let chain = certificates(&path, &text).map_err(|TlsFileError(why)| CliError::usage(why))?;
    let own = name::of_node(id, cluster_name);
    let mut hosts = chain.first().map(name::hosts_in).unwrap_or_default();
    // A name that was also given with `--host` occurs twice, so remove only its first occurrence.
    for implied in [own.as_str()].into_iter().chain(ALWAYS) {
        if let Some(position) = hosts.iter().position(|host| host == implied) {
            hosts.remove(position);
        }
    }
    Ok(Some(hosts))
}

/// Rewrites the configuration of every node that has a key and a host, because each file lists all
/// members. Returns their ids.
fn configure(dir: &Path, cluster_name: &str) -> Result<Vec<u64>, CliError> {
    let mut members = Vec::new();
    for entry in fs::read_dir(dir).map_err(at(dir))? {
        let name = entry.map_err(at(dir))?.file_name();
        let id = name.to_str().and_then(|it| it.strip_prefix("node-")?.strip_suffix(".key"));
        let Some(id) = id.and_then(|id| id.parse().ok()) else { continue };
        let hosts = hosts_of(dir, id, cluster_name)?.unwrap_or_default();
        // Other machines cannot reach a loopback address, so prefer any other.
        let host = hosts.into_iter().min_by_key(|host| ALWAYS.contains(&host.as_str()));
        members.extend(host.map(|host| Member { id, host }));
    }
    // Members on other machines could not reach a member on loopback.
    let is_loopback = |member: &Member| ALWAYS.contains(&member.host.as_str());
    if !members.iter().all(|member| is_loopback(member) || member.host.starts_with("127.")) {
        for member in members.extract_if(.., |member| is_loopback(member)) {
            // An earlier file would describe a cluster without the other nodes.
            let stale_file = dir.join(format!("node-{}.toml", member.id));
            if stale_file.exists() {
                fs::remove_file(&stale_file).map_err(at(&stale_file))?;
                warn(&format!("node {} is left out, because its host is on loopback", member.id));
            }
        }
    }
    // A host that lost its disk rejoins with a new id, so keep only the highest id per host.
    members.sort_unstable_by_key(|member| Reverse(member.id));
    let mut hosts = BTreeSet::new();
    members.retain(|member| hosts.insert(member.host.clone()));
    members.reverse();
    members.iter().try_for_each(|member| {
        let text = configuration::text(member, &members, cluster_name);
        write(&dir.join(format!("node-{}.toml", member.id)), &text, 0o644)
    })?;
    Ok(members.iter().map(|member| member.id).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands::access::pki::init;

    #[test]
    fn renewed_certificate_keeps_hosts_by_default() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        init(dir, "locks", 9).expect("an authority");
        let hosts = |names: &[&str]| names.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>();
        let present = || hosts_of(dir, 1, "locks").expect("a certificate").expect("it is there");
        let both = hosts(&["10.0.0.1", "locks-1.example.com"]);
        node(dir, 1, &both, 9).expect("made");
        node(dir, 1, &[], 9).expect("renewed");
        assert_eq!(present(), both);
        node(dir, 1, &hosts(&["10.0.0.9"]), 9).expect("renewed");
        assert_eq!(present(), ["10.0.0.9"]);
        let next_steps = next_steps(dir, 1, &present(), Some(&both), &[1]);
        assert!(
            next_steps.contains("no longer valid for 10.0.0.1, locks-1.example.com"),
            "{next_steps}"
        );
    }

    #[test]
    fn each_node_config_lists_all_members() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        init(dir, "locks", 9).expect("an authority");
        for id in 1..=3 {
            node(dir, id, &[format!("10.0.0.{id}")], 9).expect("made");
        }
        for id in 1..=3 {
            let text = fs::read_to_string(dir.join(format!("node-{id}.toml"))).expect("written");
            let config = oarlock_node::config::Config::parse(&text, []).expect("valid");
            assert_eq!((config.node_id, config.members.len()), (id, 3));
        }
        assert!(dir.join(LIST).exists(), "the configurations name it");
        // Omitting node 1 from the configurations would make the others bootstrap a different
        // cluster.
        fs::write(dir.join("node-1.crt"), "damaged").expect("written");
        let next_steps = node(dir, 2, &[], 9).expect_err("node 1 is missing").message;
        assert!(next_steps.contains("node-1.crt"), "{next_steps}");
    }

    #[test]
    fn instructions_warn_about_incomplete_member_list() {
        let steps = |listed: &[u64]| {
            next_steps(Path::new("pki"), 1, &["10.0.0.1".to_owned()], None, listed)
        };
        let (first, third) = (steps(&[1]), steps(&[1, 2, 3]));
        assert!(first.contains("only 1 of the three") && first.contains("all nodes first"));
        assert!(!third.contains("only"), "{third}");
    }

    #[test]
    fn instructions_list_source_and_destination_of_each_file() {
        let hosts = ["10.0.0.2".to_owned()];
        let first = next_steps(Path::new("pki"), 2, &hosts, None, &[1, 2, 3]);
        for name in ["node-2.crt", "node-2.key", "ca.crt", "ca.crl"] {
            assert!(first.contains(&format!("pki/{name} -> /etc/oarlock/{name}\n")), "{first}");
        }
        assert!(first.contains("pki/node-2.toml -> /etc/oarlock/oarlock.toml"), "{first}");
        let renewal = next_steps(Path::new("pki"), 2, &hosts, Some(&hosts), &[1, 2, 3]);
        assert!(renewal.contains("Copy pki/node-2.crt over the old certificate"), "{renewal}");
    }

    #[test]
    fn forgotten_node_is_removed_from_configs() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        init(dir, "locks", 9).expect("an authority");
        for id in 1..=4 {
            node(dir, id, &[format!("10.0.0.{id}")], 9).expect("made");
        }
        forget(dir, 2).expect("forgotten");
        let text = fs::read_to_string(dir.join("node-1.toml")).expect("written");
        assert!(!text.contains("10.0.0.2") && !dir.join("node-2.toml").exists(), "{text}");
        assert_eq!(configure(dir, "locks").expect("written"), [1, 3, 4]);
        forget(dir, 9).expect_err("there is no such node");
    }

    #[test]
    fn loopback_host_gets_configuration_unless_node_has_another_host() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        init(dir, "locks", 9).expect("an authority");
        let hosts = [&["127.0.0.1"][..], &["localhost"], &["127.0.0.1", "10.0.0.3"]];
        let expected = ["127.0.0.1:7400", "localhost:7400", "10.0.0.3:7400"];
        for ((id, hosts), address) in (1..).zip(hosts).zip(expected) {
            let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
            node(dir, id, &hosts, 9).expect("made");
            let text = fs::read_to_string(dir.join(format!("node-{id}.toml"))).expect("written");
            let config = oarlock_node::config::Config::parse(&text, []).expect("valid");
            assert_eq!(config.api_address, address);
        }
        assert_eq!(
            configure(dir, "locks").expect("written"),
            [3],
            "node 3 cannot reach the others"
        );
        assert!(!dir.join("node-1.toml").exists());
    }
}
