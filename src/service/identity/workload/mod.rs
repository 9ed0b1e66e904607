//! Workload identity: CI jobs and pods authenticate with the JWT that their platform gives them,
//! and need no stored secret.
//!
//! The JWT itself is the bearer token. Like a client certificate, it is an external proof of a
//! stored credential, so permissions, quotas, forwarding and revocation work as for any other
//! credential.
//!
//! ```text
//!  JWT -- aud --> credential -- names --> issuer -- has --> signing keys
//!                     |                      |                   |
//!                 claims match          iss matches      signature is valid  --> VerifiedJwt
//! ```
//!
//! [`JwtConditions`](crate::identity::auth::jwt_conditions::JwtConditions) are the credential's
//! side of this. The audience selects the credential, and not `iss`, because many Kubernetes
//! clusters share one issuer URL. Issuers and their keys are replicated system records, so a node
//! verifies a JWT without contacting the issuer.
//!
//! A JWT is valid for minutes, but a deployment can take hours, and the issuer may be down in the
//! meantime. For [`CONTINUATION_MS`] after its expiry, a JWT can therefore continue what it has
//! started, but cannot start anything new.
//!
//! A client that waits by polling, such as Terraform, starts something new with each poll. For such
//! clients, a credential can extend the validity of its JWTs. That only postpones the expiry, so no
//! other rule depends on it.
//!
//! - [`issuer`]: an issuer with its keys, and their records.
//! - [`keys`]: parses a JSON Web Key Set.
//! - [`discovery`]: fetches the keys of an issuer.
//! - [`jwt`]: verifies a JWT.
//! - [`origin`]: the subject and the run that are recorded with each lock.
//! - [`rejection`]: the messages by which a client knows that it can recover.
//!
//! `access::continuation` has the rules for an expired JWT.
//! `gateway/callers/workloads` authenticates requests, and `leader/identity/issuers` and
//! `leader/identity/key_refresh` keep the keys up to date.

pub mod discovery;
pub mod issuer;
pub mod jwt;
pub mod keys;
pub mod origin;
pub mod rejection;

/// How long a JWT can continue running work after it has expired, or after its issuer has stopped
/// publishing its signing key.
pub const CONTINUATION_MS: u64 = 24 * 60 * 60 * 1_000;
