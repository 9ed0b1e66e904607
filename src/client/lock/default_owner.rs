//! The default owner of an acquire.

use oarlock_core::ids::Owner;
use oarlock_text::text;

use crate::auth::identity::Identity;
use crate::wire::AcquireManyRequest;

/// Sets a missing owner from `OARLOCK_OWNER`, or to the default. A named holder's owner defaults to
/// its name, so the process is recorded in the metadata instead.
pub(crate) fn set_owner(request: &mut AcquireManyRequest, has_holder: bool, identity: &Identity) {
    if request.owner.is_none() {
        let variable = std::env::var("OARLOCK_OWNER").unwrap_or_default();
        request.owner = Some(text::value(&variable).to_owned()).filter(|owner| !owner.is_empty());
    }
    if has_holder {
        let metadata = request.metadata.get_or_insert_default();
        metadata.entry("host".to_owned()).or_insert_with(|| process(&program()));
    } else if request.owner.is_none() {
        // A node prepends the credential's name to an owner that starts with `@`. Avoid that if the
        // credential can be rotated: a retry under another name would be a different request and
        // lose its queue position.
        let is_fixed = identity.has_credential() && identity.source.is_none();
        let name = if is_fixed { String::new() } else { program() };
        request.owner = Some(process(&name));
    }
}

fn program() -> String {
    let path = std::env::args_os().next().map(std::path::PathBuf::from);
    path.as_deref().and_then(|path| path.file_name()?.to_str()).unwrap_or("program").to_owned()
}

/// Returns `name@host:pid`, or `process PID` if that is not a valid owner.
fn process(name: &str) -> String {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let owner = format!("{name}@{host}:{}", std::process::id());
    match Owner::new(&owner) {
        Ok(_) => owner,
        Err(_) => format!("process {}", std::process::id()),
    }
}
