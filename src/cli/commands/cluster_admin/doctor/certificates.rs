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

use super::{Check, Finding, Verdict, fail, pass, warn};

const RENEW_CERTIFICATE_ADVICE: &str = "renew it with `oarlock pki node` on the host that has the \
                                        CA, and copy it to the node; no restart is needed";

const RENEW_CRL_ADVICE: &str = "renew it with `oarlock pki revoke` on the host that has the CA, \
                                and copy it to the node; until then, recently revoked \
                                certificates are still accepted";

/// Checks each configured certificate and certificate revocation list (CRL) of the given node.
pub(super) fn examine(config: &Config, node_id: u64) -> Vec<Check> {
    let mut checks = Vec::new();

    // Clients may authenticate with a token instead of a certificate. They verify the node by the
    // host to which they connect.
    if let Some(paths) = api_files(config) {
        let finding = check_certificate(paths, ClientAuth::Optional, &|leaf, _| {
            check_advertised_host(config, leaf)
        });
        checks.push(finding.named("api cert"));
    }

    // Peers authenticate each other by certificate. They verify the node's name and the signature
    // of their CA, which should not sign for other clusters.
    if let Some(paths) = peer_files(config) {
        let ca_path = paths.authority.clone();
        let finding = check_certificate(paths, ClientAuth::Required, &|leaf, chain| {
            check_node_name(config, node_id, leaf)?;
            if let Some(ca_path) = &ca_path {
                check_signature(ca_path, chain)?;
                check_ca_is_dedicated(config, ca_path)?;
            }
            Ok(())
        });
        checks.push(finding.named("peer cert"));
    }

    let crls = [("api revoked", &config.tls_revoked), ("peer revoked", &config.peer_tls_revoked)];
    for (check_name, path) in crls {
        // An empty path means that no CRL is configured.
        if !path.is_empty() {
            checks.push(check_crl_file(Path::new(path)).named(check_name));
        }
    }
    checks
}

/// Checks that a CRL file is readable and not due for renewal.
fn check_crl_file(path: &Path) -> Finding {
    const ADVICE: &str =
        "recreate it with `oarlock pki revoke`, and make it readable by the service";
    let pem = match std::fs::read(path) {
        Ok(pem) => pem,
        Err(error) => return fail(format!("{}: {error}", path.display()), ADVICE),
    };
    let crls = match crl::lists(path, &pem) {
        Ok(crls) => crls,
        Err(error) => return fail(error.0, ADVICE),
    };

    // The file has one CRL for each CA. If one of them has no date, the earliest is unknown.
    let validities: Option<Vec<Validity>> = crls.iter().map(crl::current).collect();
    let earliest = validities.into_iter().flatten().min_by_key(|validity| validity.to_s);
    check_crl_validity(&path.display().to_string(), earliest, now_s())
}

/// Evaluates the validity of the CRL that expires first, which is `None` if any CRL has no date. An
/// outdated CRL stays in force, so it is only a warning.
fn check_crl_validity(path: &str, validity: Option<Validity>, now_s: i64) -> Finding {
    let Some(validity) = validity else {
        return warn(format!("{path} has no date for its next update"), RENEW_CRL_ADVICE);
    };

    let left_s = validity.left_s(now_s);
    if left_s <= 0 {
        warn(format!("{path} was due for renewal {} ago", span(-left_s)), RENEW_CRL_ADVICE)
    } else if validity.is_nearly_over(now_s) {
        warn(format!("{path} is due for renewal in {}", span(left_s)), RENEW_CRL_ADVICE)
    } else {
        pass(format!("{path} is current for another {}", span(left_s)))
    }
}

/// An additional check of a leaf certificate and its chain.
type ExtraCheck<'a> = &'a dyn Fn(&CertificateDer<'_>, &[CertificateDer<'_>]) -> Result<(), Finding>;

/// Loads the files as a node would, and checks the certificate's validity period and `extra_check`.
fn check_certificate(
    paths: TlsPaths,
    client_auth: ClientAuth,
    extra_check: ExtraCheck<'_>,
) -> Finding {
    let path = paths.certificate.display().to_string();
    // No connection is made, so the ALPN protocol `doctor` is only a placeholder.
    let material = match CertStore::read(paths, client_auth, &[b"doctor"]) {
        Ok(material) => material,
        Err(error) => {
            let advice =
                "the certificate, key and CA must be matching PEM files that the service can read";
            return fail(error.0, advice);
        }
    };

    let chain = material.chain();
    let extra_result = match chain.first() {
        Some(leaf) => extra_check(leaf, &chain),
        None => Ok(()),
    };
    let validity = check_validity(&path, material.validity(), now_s());

    // For a certificate outside its validity period, `check_validity` gives a clearer message than
    // the signature check.
    if let Err(problem) = extra_result
        && validity.verdict != Verdict::Fail
    {
        return Finding { found: format!("{path}: {}", problem.found), ..problem };
    }
    validity
}

/// Evaluates the remaining validity of a certificate.
fn check_validity(path: &str, validity: Validity, now_s: i64) -> Finding {
    let left_s = validity.left_s(now_s);
    if left_s <= 0 {
        fail(format!("{path} expired {} ago", span(-left_s)), RENEW_CERTIFICATE_ADVICE)
    } else if validity.from_s > now_s {
        fail(
            format!("{path} is not valid for another {} s", validity.from_s - now_s),
            "correct the clock of this host or of the host that signed the certificate, or renew it",
        )
    } else if validity.is_nearly_over(now_s) {
        warn(format!("{path} expires in {}", span(left_s)), RENEW_CERTIFICATE_ADVICE)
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
fn check_node_name(
    config: &Config,
    node_id: u64,
    leaf: &CertificateDer<'_>,
) -> Result<(), Finding> {
    let expected = name::of_node(node_id, &config.cluster_name);
    match name::node_in(leaf, &config.cluster_name) {
        Some(id) if id == node_id => Ok(()),
        Some(id) => Err(fail(
            format!("peer certificate was issued for node {id}; expected {expected}"),
            "this is another node's file, or this node rejoined under a new ID; issue a \
             certificate for its ID with `oarlock pki node`, and install it",
        )),
        None => Err(fail(
            format!(
                "peer certificate was not issued for a node of this cluster; expected {expected}"
            ),
            "check cluster_name, or issue a node certificate with `oarlock pki node`",
        )),
    }
}

/// Checks that the certificate is valid for the address that this node advertises to clients.
fn check_advertised_host(config: &Config, leaf: &CertificateDer<'_>) -> Result<(), Finding> {
    // An initial member advertises its entry in `members`. A node that joins need not be listed.
    let (_, mut api_address) = config.advertised();
    if let Some(member) = config.members.iter().find(|member| member.id == config.node_id) {
        api_address.clone_from(&member.api_address);
    }
    let host = text::host(&api_address);

    if let Ok(certificate) = webpki::EndEntityCert::try_from(leaf)
        && let Ok(server_name) = ServerName::try_from(host)
        && certificate.verify_is_valid_for_subject_name(&server_name).is_ok()
    {
        return Ok(());
    }
    Err(warn(
        format!("certificate is not valid for the advertised host {host}"),
        "reissue it with `oarlock pki node ID`, with a --host for every name that clients use",
    ))
}

/// Checks that the chain currently verifies against the peer CA.
fn check_signature(ca_path: &Path, chain: &[CertificateDer<'_>]) -> Result<(), Finding> {
    let reason = match std::fs::read(ca_path) {
        Ok(ca_pem) => match verify_chain(ca_path, &ca_pem, chain, UnixTime::now()) {
            Ok(()) => return Ok(()),
            Err(ChainError::Authority(error)) => error.to_string(),
            Err(ChainError::Certificate(error)) => error.to_string(),
        },
        Err(error) => error.to_string(),
    };

    Err(fail(
        format!("peers will reject this certificate: {reason} ({})", ca_path.display()),
        "sign the certificates of all nodes with the same CA, and set it as peer_tls_ca on all \
         nodes",
    ))
}

/// Warns if the cluster has the default name and a CA that may be shared. A node of another cluster
/// could then authenticate as a member of this one.
fn check_ca_is_dedicated(config: &Config, ca_path: &Path) -> Result<(), Finding> {
    // The cluster's name is part of each node's name, so a unique one excludes other clusters.
    if config.cluster_name != Config::default().cluster_name {
        return Ok(());
    }

    // `oarlock pki init` creates a CA for one cluster, and names it after that cluster. An
    // unreadable or invalid file has no CAs and passes here, because `check_signature` reports it.
    let dedicated_name = format!("oarlock {}", config.cluster_name);
    let ca_pem = std::fs::read(ca_path).unwrap_or_default();
    let mut authorities = CertificateDer::pem_slice_iter(&ca_pem).filter_map(Result::ok);
    if authorities.all(|authority| subject_contains(&authority, &dedicated_name)) {
        return Ok(());
    }

    Err(warn(
        format!(
            "the CA in {} may also sign for other clusters, and cluster_name has its default \
             value, so a node of such a cluster could authenticate as a member of this one",
            ca_path.display()
        ),
        "set a unique cluster_name and reissue the certificates, or use a dedicated CA (`oarlock \
         pki init`)",
    ))
}

/// Searches the encoded subject of a CA certificate for a name.
fn subject_contains(authority: &CertificateDer<'_>, name: &str) -> bool {
    let Ok(anchor) = webpki::anchor_from_trusted_cert(authority) else { return false };
    anchor.subject.windows(name.len()).any(|bytes| bytes == name.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crl_near_or_past_expiry_warns() {
        let checked = |now_s: i64| {
            let dates = Validity { from_s: 0, to_s: 300 * 86_400 };
            check_crl_validity("ca.crl", Some(dates), now_s)
        };
        assert_eq!(checked(86_400).verdict, Verdict::Pass);
        let soon = checked(290 * 86_400);
        assert!(soon.verdict == Verdict::Warn && soon.found.contains("10 days"), "{soon:?}");
        assert!(checked(310 * 86_400).found.contains("9 days ago"));
        assert_eq!(check_crl_validity("ca.crl", None, 0).verdict, Verdict::Warn);
    }

    #[test]
    fn default_cluster_name_with_shared_ca_warns() {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        let path = dir.path().join("ca.crt");
        let is_accepted = |authority: &str, cluster_name: &str| {
            let key = rcgen::KeyPair::generate().expect("a key is generated");
            let mut params = rcgen::CertificateParams::default();
            params.distinguished_name.push(rcgen::DnType::CommonName, authority);
            params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
            let signed = params.self_signed(&key).expect("the certificate is signed");
            std::fs::write(&path, signed.pem()).expect("the file is written");
            let config = Config { cluster_name: cluster_name.to_owned(), ..Config::default() };
            check_ca_is_dedicated(&config, &path).is_ok()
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
