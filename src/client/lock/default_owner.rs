//! The default owner of an acquire.

use std::ffi::OsStr;
use std::path::PathBuf;

use oarlock_core::ids::Owner;
use oarlock_text::text;

use crate::auth::identity::Identity;
use crate::wire::AcquireManyRequest;

/// Sets a missing owner from `OARLOCK_OWNER`, or to the default. A named holder's owner defaults to
/// its name, so the process is recorded in the metadata instead.
pub(crate) fn set_owner(request: &mut AcquireManyRequest, has_holder: bool, identity: &Identity) {
    if request.owner.is_none() {
        request.owner = owner_from_environment();
    }

    if has_holder {
        let metadata = request.metadata.get_or_insert_default();
        metadata.entry("host".to_owned()).or_insert_with(|| describe_process(&program_name()));
        return;
    }

    if request.owner.is_none() {
        // A node prepends the credential's name to an owner that starts with `@`. Avoid that if the
        // credential can be rotated: a retry under another name would be a different request and
        // lose its queue position.
        let has_fixed_credential = identity.has_credential() && identity.source.is_none();
        let name = if has_fixed_credential { String::new() } else { program_name() };
        request.owner = Some(describe_process(&name));
    }
}

/// Returns `OARLOCK_OWNER`, unless it is unset or empty.
fn owner_from_environment() -> Option<String> {
    let variable = std::env::var("OARLOCK_OWNER").unwrap_or_default();
    let owner = text::value(&variable);
    if owner.is_empty() { None } else { Some(owner.to_owned()) }
}

/// Returns the file name of the executable, or `program` if it is unknown or not UTF-8.
fn program_name() -> String {
    let path = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    path.file_name().and_then(OsStr::to_str).unwrap_or("program").to_owned()
}

/// Returns `name@host:pid`, or `process PID` if that is not a valid owner.
fn describe_process(name: &str) -> String {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let owner = format!("{name}@{host}:{}", std::process::id());
    match Owner::new(&owner) {
        Ok(_) => owner,
        Err(_) => format!("process {}", std::process::id()),
    }
}
