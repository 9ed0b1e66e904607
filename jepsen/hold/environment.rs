//! What changes around all programs while they hold locks: their access token, and their time of day.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use oarlock_client::wire::{AccessToken, AccessTokenRequest};
use oarlock_client::{Client, ClientError, Identity, Options};
use tokio::time::{Instant, sleep};

/// For how long a renewed and the former token are both valid, as the manual advises.
const OVERLAP: Duration = Duration::from_secs(10);
/// How long the cluster may take to make or revoke a token while nodes fail.
const PATIENCE: Duration = Duration::from_mins(1);
const HOUR_S: i64 = 3600;
/// Pause between two tries.
const PAUSE: Duration = Duration::from_millis(200);

/// The files that all programs read.
#[derive(Debug, Clone)]
pub(super) struct Files {
    token: PathBuf,
    shift: PathBuf,
    /// The library that shifts the time of day.
    clock: PathBuf,
}

impl Files {
    /// The variables that tell a program of the files.
    pub(super) fn variables(&self) -> [(&str, &Path); 3] {
        [
            ("OARLOCK_TOKEN_FILE", &self.token),
            ("CLOCK_SHIFT", &self.shift),
            ("LD_PRELOAD", &self.clock),
        ]
    }
}

/// Changes the files.
pub(super) struct Surroundings {
    pub(super) files: Files,
    /// Has all rights.
    admin: Client,
    /// Id of the token that the programs use.
    token_id: String,
}

impl Surroundings {
    /// Closes the cluster to callers without a token, and makes a token for the programs. Returns also who may
    /// do everything.
    pub(super) async fn new(
        dir: &Path,
        endpoints: Vec<String>,
    ) -> Result<(Self, Identity), String> {
        let files = Files {
            token: dir.join("token"),
            shift: dir.join("shift"),
            clock: dir.join("clock.so"),
        };
        build_clock(&files.clock)?;
        let open = Client::new(Options { endpoints: endpoints.clone(), ..Options::default() });
        let first = open.first_token("operator").await;
        let secret = first.map_err(|error| format!("make the first token: {error}"))?.access_token;
        let identity = Identity::default().with_token(&secret.unwrap_or_default());
        let identity = identity.map_err(|error| error.0)?;
        let options = Options { endpoints, identity: identity.clone(), ..Options::default() };
        let admin = Client::new(options);
        let token = made(&admin).await?;
        let surroundings = Self { files, admin, token_id: token.token_id.clone() };
        surroundings.hand_out(&token)?;
        Ok((surroundings, identity))
    }

    /// Gives the programs another token, and then revokes the former one.
    pub(super) async fn renew_token(&mut self) -> Result<(), String> {
        let token = made(&self.admin).await?;
        self.hand_out(&token)?;
        sleep(OVERLAP).await;
        let former = std::mem::replace(&mut self.token_id, token.token_id);
        let until = Instant::now() + PATIENCE;
        while let Err(error) = self.admin.revoke_token(&former).await {
            // An earlier try whose answer was lost has revoked it.
            if matches!(error, ClientError::Refused(_)) {
                break;
            }
            if Instant::now() > until {
                return Err(format!("revoke a token: {error}"));
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Sets the time of day of the programs so many hours off, and checks that they see it.
    pub(super) fn shift_clock(&self, hours: i64) -> Result<(), String> {
        replace(&self.files.shift, &(hours * HOUR_S).to_string())?;
        let (here, there) = (time_of_day([])?, time_of_day(self.files.variables())?);
        if (there - here - hours * HOUR_S).abs() < HOUR_S / 2 {
            return Ok(());
        }
        Err(format!(
            "the time of day is {there} for the programs, and {here} here: not {hours} h off"
        ))
    }

    fn hand_out(&self, token: &AccessToken) -> Result<(), String> {
        replace(&self.files.token, token.access_token.as_deref().unwrap_or_default())
    }
}

/// Replaces a file at once, so that no program reads half of it.
fn replace(path: &Path, text: &str) -> Result<(), String> {
    let new = path.with_extension("new");
    let written = fs::write(&new, text).and_then(|()| fs::rename(&new, path));
    written.map_err(|error| format!("write {}: {error}", path.display()))
}

/// Makes a token. One whose answer was lost stays unused.
async fn made(admin: &Client) -> Result<AccessToken, String> {
    let rights = ["acquire", "inspect"].map(str::to_owned).into();
    let request = AccessTokenRequest { name: "programs".to_owned(), rights, ..Default::default() };
    let until = Instant::now() + PATIENCE;
    loop {
        match admin.create_token(&request).await {
            Ok(token) => return Ok(token),
            Err(error) if Instant::now() > until => return Err(format!("make a token: {error}")),
            Err(_) => sleep(PAUSE).await,
        }
    }
}

/// The seconds since 1970 that a program with these variables sees.
fn time_of_day<'a>(
    variables: impl IntoIterator<Item = (&'a str, &'a Path)>,
) -> Result<i64, String> {
    let output = Command::new("date").arg("+%s").envs(variables).output();
    let output = output.map_err(|error| format!("run date: {error}"))?.stdout;
    let text = String::from_utf8_lossy(&output);
    text.trim().parse().map_err(|_| format!("date says {text:?}"))
}

fn build_clock(into: &Path) -> Result<(), String> {
    let source = into.with_extension("c");
    let written = fs::write(&source, include_str!("clock.c"));
    written.map_err(|error| format!("write {}: {error}", source.display()))?;
    let mut build = Command::new("cc");
    build.args(["-shared", "-fPIC", "-o"]).args([into, &source]).arg("-ldl");
    match build.status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(format!("{build:?}: {status}")),
        Err(error) => Err(format!("{build:?}: {error}; install a C compiler")),
    }
}
