//! `oarlock pki`: a private certificate authority (CA) for clusters that have none. It works
//! offline, and signs node and client certificates in a local directory.

mod authority;
mod configuration;
mod node;

use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use oarlock_service::auth::credential::{bytes_of, hex, is_name};
use oarlock_tls::cert_store::{ChainError, verify_chain};
use oarlock_tls::pem::{TlsFileError, certificates};
use oarlock_tls::validity::Validity;
use oarlock_tls::{crl, name};
use rcgen::{
    CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose,
    KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SanType, SerialNumber,
};
use rustls::pki_types::UnixTime;
use time::OffsetDateTime;

use self::authority::{issuer, key_pair};
use self::node::{forget, node};
use super::renewal_reminder::reminder;
use crate::cli::{CliError, print};

/// Time by which new certificates are backdated, so that hosts with a slow clock accept them.
const BACKDATED: Duration = Duration::from_hours(1);
const DAY: Duration = Duration::from_hours(24);
/// Maximum lifetime in days. X.509 cannot represent dates after the year 9999.
const DAYS_MAX: i64 = 1_000_000;

/// The file name of the certificate revocation list (CRL) in the CA directory.
const LIST: &str = "ca.crl";
/// The file of revoked serial numbers, from which each CRL is generated.
const REVOKED: &str = "revoked";

/// Subcommands of `oarlock pki`.
#[derive(Debug, Subcommand)]
pub(crate) enum PkiCommand {
    /// Create the certificate authority (CA) of a cluster
    ///
    /// Writes ca.crt, which all nodes and clients need, and ca.key, which must stay secret.
    ///
    /// Example: oarlock pki init --cluster-name prod
    Init {
        #[command(flatten)]
        place: AuthorityDir,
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
        place: AuthorityDir,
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
        place: AuthorityDir,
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
        place: AuthorityDir,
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
        place: AuthorityDir,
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

pub(crate) fn run(args: &PkiCommand) -> Result<(), CliError> {
    match args {
        PkiCommand::Init { place, cluster_name, days } => init(&place.dir, cluster_name, *days),
        PkiCommand::Node { place, id, hosts, days } => node(&place.dir, *id, hosts, *days),
        PkiCommand::Forget { place, id } => forget(&place.dir, *id),
        PkiCommand::Client { place, name, days } => client(&place.dir, name, *days),
        PkiCommand::Revoke { place, certificates, out, days } => {
            let beside = || place.dir.join(LIST);
            let out = out.clone().unwrap_or_else(beside);
            revoke(&place.dir, certificates, &out, *days)
        }
    }
}

fn failed(what: &str, error: impl std::fmt::Display) -> CliError {
    CliError::usage(format!("{what}: {error}"))
}

fn at(path: &Path) -> impl FnOnce(std::io::Error) -> CliError + '_ {
    move |error| failed(&path.display().to_string(), error)
}

fn good_for(params: &mut CertificateParams, days: u32) {
    let now = OffsetDateTime::now_utc();
    params.not_before = now - BACKDATED;
    params.not_after = now + DAY * days;
}

fn init(dir: &Path, cluster_name: &str, days: u32) -> Result<(), CliError> {
    let settings = format!("cluster_name = {cluster_name:?}");
    oarlock_node::config::Config::parse(&settings, [])
        .map_err(|error| failed("--cluster-name", error))?;
    fs::create_dir_all(dir).map_err(at(dir))?;
    if dir.join("ca.key").exists() {
        return Err(CliError::usage(format!(
            "{} already contains a CA; to create a new one, choose another --dir",
            dir.display()
        )));
    }
    let key = KeyPair::generate().map_err(|error| failed("cannot generate a key", error))?;
    let mut params = authority::params(&authority::new_name(cluster_name, &key));
    good_for(&mut params, days);
    let certificate = params.self_signed(&key).map_err(|error| failed("cannot sign", error))?;
    write(&dir.join("cluster-name"), cluster_name, 0o644)?;
    write(&dir.join("ca.crt"), &certificate.pem(), 0o644)?;
    write(&dir.join("ca.key"), &key.serialize_pem(), 0o600)?;
    print(&format!(
        "Created {0}/ca.crt, which every node and client needs, and {0}/ca.key, which signs \
         certificates. Keep the key secret, on a host that runs no node.\n\
         {1}\n",
        dir.display(),
        reminder("The CA", DAY * days)
    ));
    Ok(())
}

fn client(dir: &Path, client: &str, days: u32) -> Result<(), CliError> {
    if !is_name(client) {
        return Err(CliError::usage(
            "a client name may contain only letters, digits, dots, hyphens and underscores",
        ));
    }
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, client);
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let uri =
        name::of_client(client).try_into().map_err(|error| failed("invalid client name", error))?;
    params.subject_alt_names.push(SanType::URI(uri));
    let files = sign(dir, &format!("client-{client}"), params, days)?;
    print(&format!(
        "oarlock --ca {} --cert {} --key {} … authenticates as `{client}`. Grant it permissions \
         with:\n\n  oarlock tokens create {client} --certificate --right …\n\n\
         {}\n",
        dir.join("ca.crt").display(),
        files.0.display(),
        files.1.display(),
        reminder("The certificate", DAY * days)
    ));
    Ok(())
}

/// Appends serial numbers to the file `revoked`, and signs a CRL with all numbers in it.
fn revoke(dir: &Path, named: &[String], out: &Path, days: u32) -> Result<(), CliError> {
    let now = OffsetDateTime::now_utc();
    let mut lines = revoked_before(dir)?;
    let mut keys = Vec::new();
    for name in named {
        let path =
            if Path::new(name).exists() { name.into() } else { dir.join(format!("{name}.crt")) };
        let serial = serial(dir, &path)?;
        let known = |line: &str| line.split(' ').next() == Some(serial.as_str());
        if !lines.lines().any(known) {
            let _ = writeln!(lines, "{serial} {} {name}", now.unix_timestamp());
        }
        keys.push(path.with_extension("key"));
    }
    let list = list(dir, &lines, days)?;
    // Write the serial numbers first, so that every later CRL includes all entries of this one.
    write(&dir.join(REVOKED), &lines, 0o644)?;
    write(out, &list, 0o644)?;
    for key in keys.iter().filter(|key| key.starts_with(dir) && key.exists()) {
        let revoked = key.with_extension("key-revoked");
        fs::rename(key, &revoked).map_err(at(key))?;
        print(&format!(
            "Renamed {} to {}, so that the next certificate with this name gets a new key.\n",
            key.display(),
            revoked.display()
        ));
    }
    print(&format!(
        "Revoked certificates: {}. Copy {} to every node, replacing the file in tls_revoked and \
         peer_tls_revoked (usually /etc/oarlock/{LIST}). Nodes reload it within five seconds.\n\
         {}\n",
        lines.lines().count(),
        out.display(),
        reminder("The revocation list", DAY * days)
    ));
    Ok(())
}

/// Reads the file `revoked`. Each line has a serial number, a timestamp, and the name that the user
/// gave.
fn revoked_before(dir: &Path) -> Result<String, CliError> {
    let path = dir.join(REVOKED);
    match fs::read_to_string(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(at(&path)),
    }
}

/// Signs a CRL with the serial numbers in `lines`.
fn list(dir: &Path, lines: &str, days: u32) -> Result<String, CliError> {
    let now = OffsetDateTime::now_utc();
    let listed = |line: &str| {
        let mut words = line.split(' ');
        let number = bytes_of(words.next()?)?;
        let at = words.next()?.parse().ok()?;
        Some(RevokedCertParams {
            serial_number: SerialNumber::from_slice(&number),
            revocation_time: OffsetDateTime::from_unix_timestamp(at).ok()?,
            reason_code: None,
            invalidity_date: None,
        })
    };
    let revoked_certs = lines.lines().map(listed).collect::<Option<Vec<_>>>().ok_or_else(|| {
        CliError::usage(format!("{} contains an invalid line", dir.join(REVOKED).display()))
    })?;
    let params = CertificateRevocationListParams {
        this_update: now - BACKDATED,
        next_update: now + DAY * days,
        crl_number: SerialNumber::from(now.unix_timestamp().cast_unsigned()),
        issuing_distribution_point: None,
        revoked_certs,
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let list = params.signed_by(&issuer(dir)?);
    list.and_then(|list| list.pem()).map_err(|error| failed("cannot sign", error))
}

/// Returns the serial number of a certificate in hexadecimal. Rejects a certificate from another
/// CA, because its number would revoke either nothing or an unrelated certificate.
fn serial(dir: &Path, path: &Path) -> Result<String, CliError> {
    let unusable = |TlsFileError(why)| CliError::usage(why);
    let text = fs::read(path).map_err(at(path))?;
    let chain = certificates(path, &text).map_err(unusable)?;
    let ca = dir.join("ca.crt");
    let text = fs::read(&ca).map_err(at(&ca))?;
    // Verify at the start of the validity period, so that an expired certificate can still be
    // revoked.
    let from_s = chain.first().and_then(Validity::of).map(|it| it.from_s);
    let from = Duration::from_secs(from_s.and_then(|it| u64::try_from(it).ok()).unwrap_or(0));
    verify_chain(&ca, &text, &chain, UnixTime::since_unix_epoch(from)).map_err(|why| match why {
        ChainError::Authority(error) => unusable(error),
        ChainError::Certificate(error) => CliError::usage(format!(
            "{} is not a node or client certificate of the CA in {} ({error}); pass the directory \
             of its CA with --dir",
            path.display(),
            dir.display()
        )),
    })?;
    let serial = chain.first().and_then(crl::serial).ok_or_else(|| {
        failed(&path.display().to_string(), "the certificate has no serial number")
    })?;
    Ok(hex(&serial))
}

/// Signs a certificate. A renewal keeps the existing key.
fn sign(
    dir: &Path,
    file: &str,
    mut params: CertificateParams,
    days: u32,
) -> Result<(PathBuf, PathBuf), CliError> {
    let issuer = issuer(dir)?;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.use_authority_key_identifier_extension = true;
    good_for(&mut params, days);
    let certificate_path = dir.join(format!("{file}.crt"));
    let key_path = dir.join(format!("{file}.key"));
    let key = match fs::read(&key_path) {
        Ok(text) => key_pair(&key_path, &text)?,
        Err(_) => KeyPair::generate().map_err(|error| failed("cannot generate a key", error))?,
    };
    let signed = params.signed_by(&key, &issuer).map_err(|error| failed("cannot sign", error))?;
    write(&key_path, &key.serialize_pem(), 0o600)?;
    write(&certificate_path, &signed.pem(), 0o644)?;
    Ok((certificate_path, key_path))
}

/// Writes the file atomically, because a node may read it at any moment.
fn write(path: &Path, text: &str, mode: u32) -> Result<(), CliError> {
    let beside = path.with_extension("new");
    // A crash may have left this file.
    let _ = fs::remove_file(&beside);
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(mode)
        .open(&beside)
        .map_err(at(&beside))?;
    let written = file.write_all(text.as_bytes()).and_then(|()| file.sync_all());
    written.and_then(|()| fs::rename(&beside, path)).map_err(at(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revocation_is_recorded_even_if_crl_write_fails() {
        let dir = tempfile::tempdir().expect("a directory");
        let dir = dir.path();
        init(dir, "locks", 9).expect("an authority");
        client(dir, "ci", 9).expect("a certificate");
        let nowhere = dir.join("none").join(LIST);
        revoke(dir, &["client-ci".to_owned()], &nowhere, 9).expect_err("no such directory");
        assert_eq!(revoked_before(dir).expect("numbers").lines().count(), 1);
    }
}
