//! `oarlock id-token`: prints the caller's JWT for programs that cannot fetch one themselves.

use oarlock_text::jwt;
use serde::Serialize;

use crate::cli::CliError;
use crate::cli::cluster::global_args::GlobalArgs;

/// The output of `oarlock id-token`.
#[derive(Serialize)]
struct IdTokenReport<'a> {
    id_token: &'a str,
}

pub(crate) fn run(globals: &GlobalArgs) -> Result<(), CliError> {
    let identity = globals.token_identity()?;

    // The bearer token may also be an access token, which this command must not print.
    let Some(id_token) = identity.bearer().and_then(|bearer| jwt::find_all(bearer).next()) else {
        return Err(CliError::usage(
            "there is no JWT to print: in GitHub Actions, pass --audience or set OARLOCK_AUDIENCE",
        ));
    };

    globals.show(&IdTokenReport { id_token }, |report| format!("{}\n", report.id_token));
    Ok(())
}
