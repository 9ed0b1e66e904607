//! The stored form of commands and leases, and everything that depends on it.
//!
//! # The problem
//!
//! Logs are replayed after an upgrade, and nodes of two releases exchange commands during one, so
//! the bytes of a released command can never change. The encoding is positional: it has no field
//! names, and a reader cannot skip a field that it does not know. A feature that added a field to
//! an operation therefore needed a new *encoding* of that operation. An acquire has six, each of
//! them with or without an account. The last one has a list of tagged options, and so is the last
//! that an option needs.
//!
//! Other modules never name an encoding. All of them use one [`Command`] with one [`Acquire`], and
//! one flat [`LeaseExtras`]. They do see whether an acquire fits the oldest encoding, which has one
//! lock and no extras: [`Acquire::plain_claim`] limits one optimization to that case.
//!
//! This module implements `Serialize` and `Deserialize` for those types:
//!
//! ```text
//!  protocols, service, batcher, audit, rules          log, peers, rows
//!
//!  Command { operation, account }  -- encode -->  [Charged][account] [encoding][fields ...]
//!                                  <-- decode --   only with an account
//!
//!  LeaseExtras { options, ... }    <-- lease -->  [Named][link] [Options][options] [group ...]
//! ```
//!
//! | module | subject |
//! |---|---|
//! | `encoding`, `choice` | the encodings, and the oldest one that can hold a command |
//! | `acquire` | the encodings, the feature level and the fingerprint of an acquire |
//! | `tagged` | the options since level 8, in commands, leases and fingerprints |
//! | `encode`, `decode` | the fields of each encoding, in their stored order |
//! | `level` | the feature level that a command needs, [`Command::level`] |
//! | `fingerprint` | the hash that tells a retry from another request with the same id |
//! | `grouping` | whether an acquire results in one grant or in a list of grants |
//! | `outcome` | the form in which peers exchange outcomes |
//! | `lease` | the stored form of a lease's extras |
//!
//! # Guarantees
//!
//! - **The oldest encoding wins.** A cluster that is being upgraded, or is pinned to a feature
//!   level, can therefore serve every request that uses no newer feature.
//! - **Decoding loses nothing:** encoding a decoded command gives the same bytes. Followers and new
//!   leaders send entries on, and a retry must get the same fingerprint from every release. If a
//!   command is not in its oldest encoding, the decoder records that in an [`EncodingChoice`].
//! - **Encoding loses nothing that a rule reads.** The leader applies the command that it has
//!   built, and followers apply the one that they have decoded. A combination of fields that no
//!   encoding can hold, such as a scheduled job with a named holder, has a feature level that no
//!   cluster reaches, so it is rejected before it is proposed.
//!
//! `tests/round_trip` checks these against a copy of the types that the releases derived their
//! bytes from.
//!
//! # Changing the format
//!
//! A type that derives `Serialize`, such as `Claim`, is stored as it is: its fields are frozen, and
//! an enum can only get variants at its end. A type that this module takes apart, such as
//! [`AcquireOptions`], can get a field. A new option of an acquire gets a tag in `tagged`, to which
//! the compiler points. A command that does not use the field must keep its encoding and its
//! fingerprint.
//!
//! [`Command`]: crate::command::Command
//! [`Command::level`]: crate::command::Command::level
//! [`Acquire`]: crate::command::Acquire
//! [`Acquire::plain_claim`]: crate::command::Acquire::plain_claim
//! [`EncodingChoice`]: crate::command::EncodingChoice
//! [`AcquireOptions`]: crate::acquire_options::AcquireOptions
//! [`LeaseExtras`]: crate::state::lease::LeaseExtras

mod acquire;
mod choice;
mod decode;
mod encode;
mod encoding;
mod fields;
mod fingerprint;
mod grouping;
mod lease;
mod level;
mod outcome;
mod tagged;
