//! Who a command says that it is: its owner, and the name of its holder.
//!
//! The owner of locks and sessions whose user names none is `OARLOCK_OWNER`, else the link to the job where a CI system
//! sets one, else `name@host:pid` with the name of the access token, the certificate or the user.

use std::time::Duration;

use oarlock_client::Client;
use oarlock_client::wire::{AcquireManyRequest, Metadata, WithTerms};
use oarlock_core::ids::Owner;
use tokio::time::timeout;

use crate::cli::cluster::ci_env;
use crate::cli::cluster::global_args::Target;
use crate::cli::flags::checks::meant;

/// How long the question for the name of the credential may hold up a request.
const WHOAMI_DEADLINE: Duration = Duration::from_secs(2);

/// The owner and the holder of a request.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    /// `None` leaves it to the node, which takes the name of the holder.
    pub(crate) owner: Option<String>,
    pub(crate) holder: Option<String>,
    /// Where the command runs, if the owner does not say so.
    pub(crate) origin: Metadata,
}

impl Caller {
    /// `owner` is that of `--owner`.
    pub(crate) fn new(target: &Target, owner: Option<String>, holder: Option<String>) -> Self {
        if holder.is_none() {
            let owner = owner.unwrap_or_else(|| default_owner(target));
            return Self { owner: Some(owner), holder, origin: Metadata::new() };
        }
        let origin = match ci_env::this().link() {
            Some(link) => ("job".to_owned(), link),
            None => ("host".to_owned(), format!("{}@{}", user(), host())),
        };
        Self { owner: owner.or_else(by_variable), holder, origin: Metadata::from([origin]) }
    }

    /// A client of its own that others still see under the name of the holder.
    pub(crate) fn without_holder(&self) -> Self {
        let owner = self.owner.clone().or_else(|| self.holder.clone());
        Self { owner, holder: None, origin: self.origin.clone() }
    }

    /// Writes who asks into a request. Metadata of the user stay.
    pub(crate) fn sign(&self, wanted: &mut WithTerms<AcquireManyRequest>) {
        wanted.request.owner.clone_from(&self.owner);
        wanted.terms.holder.clone_from(&self.holder);
        let metadata = wanted.request.metadata.get_or_insert_default();
        for (key, value) in &self.origin {
            metadata.entry(key.clone()).or_insert_with(|| value.clone());
        }
    }
}

/// The owner of a command without `--owner`.
pub(crate) fn default_owner(target: &Target) -> String {
    // A node writes the name of the credential before an owner that begins with `@`.
    let name = if target.is_anonymous() { user() } else { String::new() };
    by_variable()
        .or_else(|| ci_env::this().link())
        .or_else(|| Some(process(&name)).filter(|owner| Owner::new(owner).is_ok()))
        .unwrap_or_else(|| format!("oarlock:{}", std::process::id()))
}

/// Writes the name of the credential into a default owner, for a request that may wait. The credential may be replaced by
/// one of another name meanwhile, and a repeat with another owner would lose the place in the queue.
pub(crate) async fn settle_owner(client: &Client, owner: &mut String) {
    if *owner != process("") {
        return;
    }
    let credential =
        timeout(WHOAMI_DEADLINE, client.whoami()).await.ok().and_then(Result::ok).flatten();
    let settled = process(&credential.unwrap_or_else(user));
    if Owner::new(&settled).is_ok() {
        *owner = settled;
    }
}

fn process(name: &str) -> String {
    format!("{name}@{}:{}", host(), std::process::id())
}

/// The owner in `OARLOCK_OWNER`.
pub(crate) fn by_variable() -> Option<String> {
    meant(&variable("OARLOCK_OWNER")?)
}

/// The name of the person who runs this command, the same in every terminal. With the name of a credential it is the
/// same on every machine, too. The user name tells apart people who share a credential.
pub(crate) fn person(credential: Option<&str>) -> String {
    let before_sudo =
        if rustix::process::getuid().is_root() { variable("SUDO_USER") } else { None };
    let user = before_sudo.as_deref().and_then(meant).unwrap_or_else(user);
    match credential {
        Some(credential) if credential == user => user,
        Some(credential) => format!("{user} via {credential}"),
        None => format!("{user}@{}", host()),
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

fn user() -> String {
    let passwd = std::fs::read("/etc/passwd").unwrap_or_default();
    user_name(rustix::process::getuid().as_raw(), &String::from_utf8_lossy(&passwd))
}

fn host() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// The name of a user by the text of `/etc/passwd`. Variables such as `USER` name another user under sudo,
/// and none under cron and in containers.
fn user_name(uid: u32, passwd: &str) -> String {
    let uid = uid.to_string();
    let name = passwd.lines().find_map(|line| {
        let mut fields = line.split(':');
        let name = fields.next().filter(|name| !name.is_empty())?;
        (fields.nth(1) == Some(uid.as_str())).then(|| name.to_owned())
    });
    name.unwrap_or_else(|| format!("uid-{uid}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_user_is_the_one_whose_process_this_is() {
        let passwd = "root:x:0:0:root:/:/bin/sh\n\nann:x:1000:1000:Ann,,,:/:/bin/sh\n";
        assert_eq!(user_name(1000, passwd), "ann");
        assert_eq!(user_name(0, passwd), "root");
        assert_eq!(user_name(10_001, passwd), "uid-10001");
    }
}
