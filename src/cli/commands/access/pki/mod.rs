//! `oarlock pki`: a private certificate authority (CA) for clusters that have none. It works
//! offline, and signs node and client certificates in a local directory.

mod authority;
mod configuration;
mod node;

use std::fmt::Write as _;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use oarlock_crypto::hex;
use oarlock_service::identity::auth::credential::{bytes_of, is_name};
use oarlock_tls::cert_store::{ChainError, verify_chain};
use oarlock_tls::pem::{TlsFileError, certificates};
use oarlock_tls::validity::Validity;
use oarlock_tls::{crl, name};
use rcgen::{
    CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose,
    KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SanType, SerialNumber,
};
use rustls::pki_types::{CertificateDer, UnixTime};
use time::OffsetDateTime;

use self::authority::{issuer, key_pair};
use self::node::{forget, node};
use super::renewal_reminder::reminder;
use crate::cli::{CliError, print};

/// Time by which new certificates are backdated, so that hosts with a slow clock accept them.
const BACKDATING: Duration = Duration::from_hours(1);
const DAY: Duration = Duration::from_hours(24);
/// Maximum lifetime in days. X.509 cannot represent dates after the year 9999.
const DAYS_MAX: i64 = 1_000_000;

/// The file name of the certificate revocation list (CRL) in the CA directory.
const CRL_FILE: &str = "ca.crl";
/// The file of revoked serial numbers, from which each CRL is generated.
const REVOKED_FILE: &str = "revoked";

/// The file modes of private keys, and of all other files.
const PRIVATE_MODE: u32 = 0o600;
const PUBLIC_MODE: u32 = 0o644;

/// Subcommands of `oarlock pki`.
#[derive(Debug, Subcommand)]
pub(crate) enum PkiCommand {
    /// Create the certificate authority (CA) of a cluster
    ///
    /// Writes ca.crt, which all nodes and clients need, and ca.key, which must stay secret.
    /// All keys of `oarlock pki` are ECDSA P-256.
    ///
    /// Example: oarlock pki init --cluster-name prod
    Init {
        #[command(flatten)]
        ca: AuthorityDir,
        /// Name of the cluster; must equal the `cluster_name` setting of its nodes
        #[arg(long, default_value = "oarlock")]
        cluster_name: String,
        /// Validity of the CA, in days
        #[arg(long, default_value_t = 3650, value_parser = clap::value_parser!(u32).range(..=DAYS_MAX))]
        days: u32,
    },
    /// Issue or renew a node certificate, and write the node's configuration file
    ///
    /// The certificate serves both peer and client connections. The first --host becomes the node's
    /// address in the configuration files of all nodes. A renewal without --host keeps the hosts of
    /// the current certificate.
    ///
    /// Example: oarlock pki node 1 --host 10.0.0.1
    Node {
        #[command(flatten)]
        ca: AuthorityDir,
        /// ID of the node
        id: u64,
        /// Host name or IP address at which clients reach the node. Can be repeated; loopback is
        /// always included
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
        /// Validity of the certificate, in days
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(..=DAYS_MAX))]
        days: u32,
    },
    /// Drop a removed or lost node from the generated configuration files
    ///
    /// A cluster bootstraps only when all nodes in `members` are running. This also applies after a
    /// restore.
    ///
    /// Example: oarlock pki forget 4
    Forget {
        #[command(flatten)]
        ca: AuthorityDir,
        /// ID of the node
        id: u64,
    },
    /// Revoke certificates, and write the certificate revocation list (CRL)
    ///
    /// Without arguments, renews the CRL. A renewed certificate has the key and serial number of
    /// its predecessor, so both are revoked together. The next certificate with that name gets a
    /// new key.
    ///
    /// Example: oarlock pki revoke client-deploy
    Revoke {
        #[command(flatten)]
        ca: AuthorityDir,
        /// Certificate files, or their names in the CA directory, such as client-deploy or node-3
        #[arg(value_name = "CERTIFICATE")]
        certificates: Vec<String>,
        /// File for the CRL [default: ca.crl in the CA directory]
        #[arg(long, value_name = "FILE")]
        out: Option<PathBuf>,
        /// Days until the CRL is due for renewal; it stays in effect after that
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=DAYS_MAX))]
        days: u32,
    },
    /// Issue or renew a client certificate
    ///
    /// Example: oarlock pki client deploy
    Client {
        #[command(flatten)]
        ca: AuthorityDir,
        /// Client name, to which `oarlock tokens create --certificate` grants permissions
        name: String,
        /// Validity of the certificate, in days
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(..=DAYS_MAX))]
        days: u32,
    },
}

/// The location of the CA.
#[derive(Debug, Args)]
pub(crate) struct AuthorityDir {
    /// Directory of the CA and the certificates that it issues
    #[arg(long, default_value = "pki", value_name = "DIR")]
    dir: PathBuf,
}

pub(crate) fn run(command: &PkiCommand) -> Result<(), CliError> {
    match command {
        PkiCommand::Init { ca, cluster_name, days } => init(&ca.dir, cluster_name, *days),
        PkiCommand::Node { ca, id, hosts, days } => node(&ca.dir, *id, hosts, *days),
        PkiCommand::Forget { ca, id } => forget(&ca.dir, *id),
        PkiCommand::Client { ca, name, days } => client(&ca.dir, name, *days),
        PkiCommand::Revoke { ca, certificates, out, days } => {
            let crl_path = out.clone().unwrap_or_else(|| ca.dir.join(CRL_FILE));
            revoke(&ca.dir, certificates, &crl_path, *days)
        }
    }
}

fn error_with_context(context: &str, error: impl std::fmt::Display) -> CliError {
    CliError::usage(format!("{context}: {error}"))
}

/// Returns a function for `map_err` that puts the path in front of an I/O error.
fn io_error_at(path: &Path) -> impl FnOnce(io::Error) -> CliError + '_ {
    move |error| error_with_context(&path.display().to_string(), error)
}

fn tls_file_error(TlsFileError(message): TlsFileError) -> CliError {
    CliError::usage(message)
}

/// Generates an ECDSA P-256 key, as the Helm chart does. Its handshakes are the cheapest.
fn generate_key() -> Result<KeyPair, CliError> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .map_err(|error| error_with_context("cannot generate a key", error))
}

fn set_validity(params: &mut CertificateParams, days: u32) {
    let now = OffsetDateTime::now_utc();
    params.not_before = now - BACKDATING;
    params.not_after = now + DAY * days;
}

/// Creates a CA in `dir`.
fn init(dir: &Path, cluster_name: &str, days: u32) -> Result<(), CliError> {
    // The name becomes a setting of the nodes, so it must pass their validation.
    let setting = format!("cluster_name = {cluster_name:?}");
    oarlock_node::config::Config::parse(&setting, [])
        .map_err(|error| error_with_context("--cluster-name", error))?;

    // Without the old key, the certificates that it has signed could not be renewed or revoked.
    fs::create_dir_all(dir).map_err(io_error_at(dir))?;
    if dir.join("ca.key").exists() {
        return Err(CliError::usage(format!(
            "{} already contains a CA; to create a new one, choose another --dir",
            dir.display()
        )));
    }

    let key = generate_key()?;
    let mut params = authority::params(&authority::new_name(cluster_name, &key));
    set_validity(&mut params, days);
    let certificate =
        params.self_signed(&key).map_err(|error| error_with_context("cannot sign", error))?;

    // The key marks the CA as existing. It is written last, so that a failed run can be repeated.
    write_file(&dir.join("cluster-name"), cluster_name, PUBLIC_MODE)?;
    write_file(&dir.join("ca.crt"), &certificate.pem(), PUBLIC_MODE)?;
    write_file(&dir.join("ca.key"), &key.serialize_pem(), PRIVATE_MODE)?;

    print(&format!(
        "Created {0}/ca.crt, which every node and client needs, and {0}/ca.key, which signs \
         certificates. Keep the key secret, on a host that runs no node.\n\
         {1}\n",
        dir.display(),
        reminder("The CA", DAY * days)
    ));
    Ok(())
}

/// Creates or renews a client certificate.
fn client(dir: &Path, client_name: &str, days: u32) -> Result<(), CliError> {
    // The name becomes that of an identity in the cluster, and part of a file name.
    if !is_name(client_name) {
        return Err(CliError::usage(
            "a client name may contain only letters, digits, dots, hyphens and underscores",
        ));
    }

    // Nodes take the client's name from the URI `oarlock:client/NAME`.
    let uri = name::of_client(client_name)
        .try_into()
        .map_err(|error| error_with_context("invalid client name", error))?;
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, client_name);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    params.subject_alt_names.push(SanType::URI(uri));
    let (certificate_path, key_path) = issue(dir, &format!("client-{client_name}"), params, days)?;

    print(&format!(
        "oarlock --ca {} --cert {} --key {} … authenticates as `{client_name}`. Grant it \
         permissions with:\n\n  oarlock tokens create {client_name} --certificate --permission …\n\n\
         {}\n",
        dir.join("ca.crt").display(),
        certificate_path.display(),
        key_path.display(),
        reminder("The certificate", DAY * days)
    ));
    Ok(())
}

/// Appends serial numbers to the file `revoked`, and signs a CRL with all numbers in it. Each of
/// `names` is the path of a certificate, or its name in `dir`.
fn revoke(dir: &Path, names: &[String], crl_path: &Path, days: u32) -> Result<(), CliError> {
    let now = OffsetDateTime::now_utc();
    let mut revocations = read_revocations(dir)?;
    let mut key_paths = Vec::new();
    for name in names {
        let path =
            if Path::new(name).exists() { name.into() } else { dir.join(format!("{name}.crt")) };
        let serial = serial_number(dir, &path)?;

        // Each line starts with a serial number. Repeating the command must not add it twice.
        let is_already_revoked =
            revocations.lines().any(|line| line.split(' ').next() == Some(serial.as_str()));
        if !is_already_revoked {
            let _ = writeln!(revocations, "{serial} {} {name}", now.unix_timestamp());
        }
        key_paths.push(path.with_extension("key"));
    }

    // Write the serial numbers first, so that every later CRL includes all entries of this one.
    let crl = sign_crl(dir, &revocations, days)?;
    write_file(&dir.join(REVOKED_FILE), &revocations, PUBLIC_MODE)?;
    write_file(crl_path, &crl, PUBLIC_MODE)?;

    // A serial number is a hash of the public key, and a renewal reuses the key in `dir`, so the
    // new certificate would be revoked too. A key elsewhere is never reused, and is left alone.
    for key_path in key_paths.iter().filter(|path| path.exists() && is_in_directory(path, dir)) {
        let new_path = key_path.with_extension("key-revoked");
        fs::rename(key_path, &new_path).map_err(io_error_at(key_path))?;
        print(&format!(
            "Renamed {} to {}, so that the next certificate with this name gets a new key.\n",
            key_path.display(),
            new_path.display()
        ));
    }

    print(&format!(
        "Revoked certificates: {}. Copy {} to every node, replacing the file in tls_revoked and \
         peer_tls_revoked (usually /etc/oarlock/{CRL_FILE}). Nodes reload it within five \
         seconds.\n\
         {}\n",
        revocations.lines().count(),
        crl_path.display(),
        reminder("The revocation list", DAY * days)
    ));
    Ok(())
}

/// Returns whether `file` is in `dir`, however the two paths are spelled.
fn is_in_directory(file: &Path, dir: &Path) -> bool {
    // Only the directory is resolved, because the file may be a link to another place.
    let (Ok(parent), Ok(dir)) = (file.with_file_name(".").canonicalize(), dir.canonicalize())
    else {
        return false;
    };
    parent.starts_with(dir)
}

/// Reads the file `revoked`, which does not exist before the first `pki revoke`. Each line has a
/// serial number, a timestamp, and the name that the user gave.
fn read_revocations(dir: &Path) -> Result<String, CliError> {
    let path = dir.join(REVOKED_FILE);
    match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        result => result.map_err(io_error_at(&path)),
    }
}

/// Parses a line of the file `revoked`. Returns `None` if it is malformed.
fn parse_revocation(line: &str) -> Option<RevokedCertParams> {
    let mut fields = line.split(' ');
    let serial = bytes_of(fields.next()?)?;
    let timestamp = fields.next()?.parse().ok()?;

    Some(RevokedCertParams {
        serial_number: SerialNumber::from_slice(&serial),
        revocation_time: OffsetDateTime::from_unix_timestamp(timestamp).ok()?,
        reason_code: None,
        invalidity_date: None,
    })
}

/// Signs a CRL with the serial numbers in `revocations`, the text of the file `revoked`.
fn sign_crl(dir: &Path, revocations: &str, days: u32) -> Result<String, CliError> {
    let now = OffsetDateTime::now_utc();

    let mut revoked_certs = Vec::new();
    for line in revocations.lines() {
        // Skipping the line would make a revoked certificate valid again.
        let Some(revocation) = parse_revocation(line) else {
            let path = dir.join(REVOKED_FILE);
            return Err(CliError::usage(format!("{} contains an invalid line", path.display())));
        };
        revoked_certs.push(revocation);
    }

    let params = CertificateRevocationListParams {
        this_update: now - BACKDATING,
        next_update: now + DAY * days,
        // CRL numbers must increase, and the time does so without a stored counter.
        crl_number: SerialNumber::from(now.unix_timestamp().cast_unsigned()),
        issuing_distribution_point: None,
        revoked_certs,
        key_identifier_method: KeyIdMethod::Sha256,
    };
    params
        .signed_by(&issuer(dir)?)
        .and_then(|crl| crl.pem())
        .map_err(|error| error_with_context("cannot sign", error))
}

/// Returns the serial number of a certificate in hexadecimal. Rejects a certificate from another
/// CA, because its number would revoke either nothing or an unrelated certificate.
fn serial_number(dir: &Path, path: &Path) -> Result<String, CliError> {
    let pem = fs::read(path).map_err(io_error_at(path))?;
    let chain = certificates(path, &pem).map_err(tls_file_error)?;
    let ca_path = dir.join("ca.crt");
    let ca_pem = fs::read(&ca_path).map_err(io_error_at(&ca_path))?;

    // Verify at the start of the validity period, so that an expired certificate can still be
    // revoked.
    let valid_from = Duration::from_secs(valid_from_s(&chain).unwrap_or(0));
    match verify_chain(&ca_path, &ca_pem, &chain, UnixTime::since_unix_epoch(valid_from)) {
        Ok(()) => {}
        Err(ChainError::Authority(error)) => return Err(tls_file_error(error)),
        Err(ChainError::Certificate(error)) => {
            return Err(CliError::usage(format!(
                "{} is not a node or client certificate of the CA in {} ({error}); pass the \
                 directory of its CA with --dir",
                path.display(),
                dir.display()
            )));
        }
    }

    let Some(serial) = chain.first().and_then(crl::serial) else {
        let message = format!("{}: the certificate has no serial number", path.display());
        return Err(CliError::usage(message));
    };
    Ok(hex(&serial))
}

/// Returns the Unix time from which the leaf certificate is valid, or `None` if it is malformed.
fn valid_from_s(chain: &[CertificateDer<'_>]) -> Option<u64> {
    let validity = Validity::of(chain.first()?)?;
    u64::try_from(validity.from_s).ok()
}

/// Signs a certificate, and writes it and its key into `dir`. Returns their paths, in this order.
fn issue(
    dir: &Path,
    file_stem: &str,
    mut params: CertificateParams,
    days: u32,
) -> Result<(PathBuf, PathBuf), CliError> {
    let issuer = issuer(dir)?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    set_validity(&mut params, days);

    // A renewal keeps the existing key, so only the certificate has to be copied to its user.
    let key_path = dir.join(format!("{file_stem}.key"));
    let key = match fs::read(&key_path) {
        Ok(pem) => key_pair(&key_path, &pem)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => generate_key()?,
        Err(error) => return Err(io_error_at(&key_path)(error)),
    };
    let certificate = params
        .signed_by(&key, &issuer)
        .map_err(|error| error_with_context("cannot sign", error))?;

    let certificate_path = dir.join(format!("{file_stem}.crt"));
    write_file(&key_path, &key.serialize_pem(), PRIVATE_MODE)?;
    write_file(&certificate_path, &certificate.pem(), PUBLIC_MODE)?;
    Ok((certificate_path, key_path))
}

/// Writes the file atomically, because a node may read it at any moment.
fn write_file(path: &Path, text: &str, mode: u32) -> Result<(), CliError> {
    // A crash may have left this file, and reusing it would keep its old mode.
    let temporary_path = path.with_extension("new");
    let _ = fs::remove_file(&temporary_path);
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&temporary_path)
        .map_err(io_error_at(&temporary_path))?;

    file.write_all(text.as_bytes()).map_err(io_error_at(path))?;
    file.sync_all().map_err(io_error_at(path))?;
    fs::rename(&temporary_path, path).map_err(io_error_at(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revocation_is_recorded_even_if_crl_write_fails() {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        let dir = dir.path();
        init(dir, "locks", 9).expect("the CA is created");
        client(dir, "ci", 9).expect("the certificate is issued");
        let nowhere = dir.join("none").join(CRL_FILE);
        revoke(dir, &["client-ci".to_owned()], &nowhere, 9).expect_err("no such directory");
        assert_eq!(read_revocations(dir).expect("the revocations are readable").lines().count(), 1);
    }

    #[test]
    fn revocation_retires_key_if_directory_is_spelled_differently() {
        let root = tempfile::tempdir().expect("a temp directory is created");
        let (dir, link) = (root.path().join("pki"), root.path().join("link"));
        init(&dir, "locks", 9).expect("the CA is created");
        client(&dir, "ci", 9).expect("the certificate is issued");
        std::os::unix::fs::symlink(&dir, &link).expect("the link is created");

        let certificate = link.join("client-ci.crt").display().to_string();
        revoke(&dir, &[certificate], &dir.join(CRL_FILE), 9).expect("the certificate is revoked");
        assert!(!dir.join("client-ci.key").exists(), "a renewal would reuse the revoked key");
    }

    #[test]
    fn renewal_does_not_replace_unreadable_key() {
        let dir = tempfile::tempdir().expect("a temp directory is created");
        let dir = dir.path();
        init(dir, "locks", 9).expect("the CA is created");

        // Even root cannot read a link to itself.
        let key_path = dir.join("client-ci.key");
        std::os::unix::fs::symlink(&key_path, &key_path).expect("the link is created");
        client(dir, "ci", 9).expect_err("the key is unreadable");
        assert!(key_path.is_symlink());
    }
}
