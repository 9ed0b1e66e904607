//! Checks that a node can load its certificates, and that peers and clients would accept them.

use std::path::Path;

use oarlock_node::config::Config;
use oarlock_node::{api_files, peer_files};
use oarlock_text::text;
use oarlock_tls::cert_store::{CertStore, ChainError, ClientAuth, TlsPaths, verify_chain};
use oarlock_tls::validity::{Validity, now_s};
use oarlock_tls::{crl, name};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use super::{Check, Finding, fail, pass, warn};

const RENEW: &str = "renew it with `oarlock pki node` on the host that has the CA, and copy it to the node; no \
     restart is needed";

/// Checks each configured certificate and certificate revocation list (CRL) of the given node.
pub(super) fn examine(config: &Config, node_id: u64) -> Vec<Check> {
    let api = api_files(config).map(|files| {
        let checked = of(files, ClientAuth::Optional, &|leaf, _| named_as_advertised(config, leaf));
        checked.named("api cert")
    });
    let peers = peer_files(config).map(|files| {
        let signed_by = files.authority.clone();
        let checked = of(files, ClientAuth::Required, &|leaf, chain| {
            named_as_node(config, node_id, leaf)?;
            let Some(path) = signed_by.as_deref() else { return Ok(()) };
            signed(path, chain)?;
            is_distinct(config, path)
        });
        checked.named("peer cert")
    });
    let paths = [("api revoked", &config.tls_revoked), ("peer revoked", &config.peer_tls_revoked)];
    let lists = paths
        .into_iter()
        .filter(|(_, path)| !path.is_empty())
        .map(|(check, path)| list(Path::new(path)).named(check));
    api.into_iter().chain(peers).chain(lists).collect()
}

/// Checks that a CRL file is readable and not due for renewal.
fn list(path: &Path) -> Finding {
    let shown = path.display();
    let text = std::fs::read(path).map_err(|error| format!("{shown}: {error}"));
    let lists = match text.and_then(|text| crl::lists(path, &text).map_err(|error| error.0)) {
        Ok(lists) => lists,
        Err(why) => {
            return fail(
                why,
                "recreate it with `oarlock pki revoke`, and make it readable by the service",
            );
        }
    };
    let known: Option<Vec<Validity>> = lists.iter().map(crl::current).collect();
    let next = known.and_then(|all| all.into_iter().min_by_key(|it| it.to_s));
    listed(&shown.to_string(), next, now_s())
}

/// Evaluates the validity of the CRL that expires first. `next` is `None` if any CRL has no date.
fn listed(path: &str, next: Option<Validity>, now_s: i64) -> Finding {
    const RENEW: &str = "renew it with `oarlock pki revoke` on the host that has the CA, and copy it to the node; \
         until then, recently revoked certificates are still accepted";
    let Some(next) = next else {
        return warn(format!("{path} has no date for its next update"), RENEW);
    };
    let left_s = next.left_s(now_s);
    if left_s <= 0 {
        warn(format!("{path} was due for renewal {} ago", span(-left_s)), RENEW)
    } else if next.is_nearly_over(now_s) {
        warn(format!("{path} is due for renewal in {}", span(left_s)), RENEW)
    } else {
        pass(format!("{path} is current for another {}", span(left_s)))
    }
}

/// An additional check of a leaf certificate and its chain.
type ExtraCheck<'a> = &'a dyn Fn(&CertificateDer<'_>, &[CertificateDer<'_>]) -> Result<(), Finding>;

fn of(files: TlsPaths, callers: ClientAuth, also: ExtraCheck<'_>) -> Finding {
    let path = files.certificate.display().to_string();
    let material = match CertStore::read(files, callers, &[b"doctor"]) {
        Ok(material) => material,
        Err(error) => {
            let advice =
                "the certificate, key and CA must be matching PEM files that the service can read";
            return fail(error.0, advice);
        }
    };
    let chain = material.chain();
    let checked = chain.first().map_or(Ok(()), |leaf| also(leaf, &chain));
    let check_validity = check_validity(&path, material.validity(), now_s());
    match checked {
        // For a certificate outside its validity period, `check_validity` gives a clearer message
        // than the signature check.
        Err(finding) if check_validity.verdict != super::Verdict::Fail => {
            Finding { found: format!("{path}: {}", finding.found), ..finding }
        }
        Err(_) | Ok(()) => check_validity,
    }
}

/// Evaluates the remaining validity of a certificate.
fn check_validity(path: &str, validity: Validity, now_s: i64) -> Finding {
    let left_s = validity.left_s(now_s);
    if left_s <= 0 {
        fail(format!("{path} expired {} ago", span(-left_s)), RENEW)
    } else if validity.from_s > now_s {
        let found = format!("{path} is not valid for another {} s", validity.from_s - now_s);
        fail(
            found,
            "correct the clock of this host or of the host that signed the certificate, or renew it",
        )
    } else if validity.is_nearly_over(now_s) {
        warn(format!("{path} expires in {}", span(left_s)), RENEW)
    } else {
        pass(format!("{path} is valid for another {}", span(left_s)))
    }
}

/// Formats a duration in days, hours or minutes: the largest unit that fits into it twice.
pub(super) fn span(seconds: i64) -> String {
    match seconds {
        ..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} hours", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Checks that the certificate has the name that peers expect for this node.
fn named_as_node(config: &Config, node_id: u64, leaf: &CertificateDer<'_>) -> Result<(), Finding> {
    let wanted = name::of_node(node_id, &config.cluster_name);
    match name::node_in(leaf, &config.cluster_name) {
        Some(id) if id == node_id => Ok(()),
        Some(id) => Err(fail(
            format!("peer certificate was issued for node {id}; expected {wanted}"),
            "this is another node's file, or this node rejoined under a new ID; issue a \
             certificate for its ID with `oarlock pki node`, and install it",
        )),
        None => Err(fail(
            format!(
                "peer certificate was not issued for a node of this cluster; expected {wanted}"
            ),
            "check cluster_name, or issue a node certificate with `oarlock pki node`",
        )),
    }
}

/// Checks that the certificate is valid for the address that this node advertises to clients.
fn named_as_advertised(config: &Config, leaf: &CertificateDer<'_>) -> Result<(), Finding> {
    let listed = config.members.iter().find(|member| member.id == config.node_id);
    let address = listed.map_or_else(|| config.advertised().1, |member| member.api_address.clone());
    let host = text::host(&address);
    let parsed = webpki::EndEntityCert::try_from(leaf).ok().zip(ServerName::try_from(host).ok());
    let fits =
        parsed.is_some_and(|(leaf, host)| leaf.verify_is_valid_for_subject_name(&host).is_ok());
    if fits {
        return Ok(());
    }
    Err(warn(
        format!("certificate is not valid for the advertised host {host}"),
        "reissue it with `oarlock pki node ID`, with a --host for every name that clients use",
    ))
}

/// Checks that the chain currently verifies against the peer CA.
fn signed(path: &Path, chain: &[CertificateDer<'_>]) -> Result<(), Finding> {
    let advice = "sign the certificates of all nodes with the same CA, and set it as peer_tls_ca on all \
         nodes";
    let foreign = |why: &dyn std::fmt::Display| {
        fail(format!("peers will reject this certificate: {why} ({})", path.display()), advice)
    };
    let text = std::fs::read(path).map_err(|error| foreign(&error))?;
    verify_chain(path, &text, chain, UnixTime::now()).map_err(|why| match why {
        ChainError::Authority(error) => foreign(&error),
        ChainError::Certificate(error) => foreign(&error),
    })
}

/// Warns if the cluster has the default name and a CA that may be shared. A node of another cluster
/// could then authenticate as a member of this one.
fn is_distinct(config: &Config, authority: &Path) -> Result<(), Finding> {
    let text = std::fs::read(authority).unwrap_or_default();
    // `oarlock pki init` names the CA after the cluster.
    let own = format!("oarlock {}", config.cluster_name);
    let is_own = |certificate: CertificateDer<'_>| {
        let anchor = webpki::anchor_from_trusted_cert(&certificate);
        anchor.is_ok_and(|it| it.subject.windows(own.len()).any(|part| part == own.as_bytes()))
    };
    let is_usual = config.cluster_name == Config::default().cluster_name;
    let mut authorities = CertificateDer::pem_slice_iter(&text).filter_map(Result::ok);
    if !is_usual || authorities.all(is_own) {
        return Ok(());
    }
    Err(warn(
        format!(
            "the CA in {} may also sign for other clusters, and cluster_name has its default \
             value, so a node of such a cluster could authenticate as a member of this one",
            authority.display()
        ),
        "set a unique cluster_name and reissue the certificates, or use a dedicated CA (`oarlock \
         pki init`)",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::commands::cluster_admin::doctor::Verdict;

    #[test]
    fn crl_near_or_past_expiry_warns() {
        let checked = |now_s: i64| {
            let dates = Validity { from_s: 0, to_s: 300 * 86_400 };
            listed("ca.crl", Some(dates), now_s)
        };
        assert_eq!(checked(86_400).verdict, Verdict::Pass);
        let soon = checked(290 * 86_400);
        assert!(soon.verdict == Verdict::Warn && soon.found.contains("10 days"), "{soon:?}");
        assert!(checked(310 * 86_400).found.contains("9 days ago"));
        assert_eq!(listed("ca.crl", None, 0).verdict, Verdict::Warn);
    }

    #[test]
    fn default_cluster_name_with_shared_ca_warns() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("ca.crt");
        let is_accepted = |authority: &str, cluster_name: &str| {
            let key = rcgen::KeyPair::generate().expect("a key");
            let mut params = rcgen::CertificateParams::default();
            params.distinguished_name.push(rcgen::DnType::CommonName, authority);
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            let signed = params.self_signed(&key).expect("a certificate");
            std::fs::write(&path, signed.pem()).expect("written");
            let config = Config { cluster_name: cluster_name.to_owned(), ..Config::default() };
            is_distinct(&config, &path).is_ok()
        };
        assert!(is_accepted("oarlock oarlock", "oarlock") && is_accepted("Company CA", "locks"));
        assert!(!is_accepted("Company CA", "oarlock"));
    }

    #[test]
    fn short_lived_certificate_warns_only_in_last_third() {
        let checked = |life_h: i64, left_h: i64| {
            let validity = Validity { from_s: 0, to_s: life_h * 3_600 };
            check_validity("a.crt", validity, (life_h - left_h) * 3_600)
        };
        assert_eq!(checked(24, 20).verdict, Verdict::Pass);
        let soon = checked(24, 7);
        assert!(soon.verdict == Verdict::Warn && soon.found.contains("7 hours"), "{soon:?}");
        assert_eq!(checked(24 * 365, 24 * 40).verdict, Verdict::Pass);
        assert_eq!(checked(24 * 365, 24 * 29).verdict, Verdict::Warn);
        assert_eq!(checked(24, -1).verdict, Verdict::Fail);
    }
}
