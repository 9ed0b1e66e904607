//! What other clients see of a request whose program names no owner.

use oarlock_core::ids::Owner;
use oarlock_text::text;

use crate::identity::Identity;
use crate::wire::AcquireManyRequest;

/// Gives a request the owner in `OARLOCK_OWNER`, or the default one. The default of a holder with a name is that name, so
/// its process goes into the metadata.
pub(crate) fn sign(request: &mut AcquireManyRequest, has_holder: bool, identity: &Identity) {
    if request.owner.is_none() {
        let variable = std::env::var("OARLOCK_OWNER").unwrap_or_default();
        request.owner = Some(text::value(&variable).to_owned()).filter(|owner| !owner.is_empty());
    }
    if has_holder {
        let metadata = request.metadata.get_or_insert_default();
        metadata.entry("host".to_owned()).or_insert_with(|| process(&program()));
    } else if request.owner.is_none() {
        // A node writes the name of the credential before an owner that begins with `@`. A repeat with a renewed credential
        // of another name would be another request, and lose its place in the queue.
        let is_fixed = identity.has_credential() && identity.source.is_none();
        let name = if is_fixed { String::new() } else { program() };
        request.owner = Some(process(&name));
    }
}

fn program() -> String {
    let path = std::env::args_os().next().map(std::path::PathBuf::from);
    path.as_deref().and_then(|path| path.file_name()?.to_str()).unwrap_or("program").to_owned()
}

/// `name@host:pid`, as far as that is a valid owner.
fn process(name: &str) -> String {
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let owner = format!("{name}@{host}:{}", std::process::id());
    match Owner::new(&owner) {
        Ok(_) => owner,
        Err(_) => format!("process {}", std::process::id()),
    }
}
