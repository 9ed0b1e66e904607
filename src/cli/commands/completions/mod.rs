//! `oarlock completions` and `oarlock man`, both generated from the clap definitions.
//!
//! The scripts for bash, zsh and fish first call `oarlock complete-names`, which succeeds if the
//! cursor is at a lock name.

mod bash;
pub(in crate::cli) mod names;

use std::io;

use clap::{Args, Command};
use clap_complete::Shell;
use clap_mangen::Man;

use crate::cli::{CliError, print};

/// The first line of the function that clap generates for bash and zsh.
const FUNCTION_START: &str = "_oarlock() {\n";

const BASH: &str = r#"_oarlock_names() {
    local found name
    found=$("$1" complete-names --bash="$2" -- "${COMP_LINE:0:COMP_POINT}" 2>/dev/null) || return 1
    COMPREPLY=()
    while IFS= read -r name; do
        [[ -n $name ]] && COMPREPLY+=("$name")
    done <<<"$found"
    compopt +o bashdefault +o default 2>/dev/null
    [[ ${COMPREPLY[0]-} == */ ]] && compopt -o nospace 2>/dev/null
    return 0
}

_oarlock() {
    _oarlock_names "$@" && return 0
"#;

const ZSH: &str = r#"_oarlock_names() {
    local found
    found=$("${(Q)words[1]}" complete-names -- "${(@Q)words[1,CURRENT-1]}" "${(Q)PREFIX}" 2>/dev/null) || return 1
    local -a names=(${(f)found})
    compadd -S '' -- ${(M)names:#*/}
    compadd -- ${names:#*/}
    return 0
}

_oarlock() {
    _oarlock_names && return 0
"#;

const FISH: &str = r#"
function __fish_oarlock_names
    set -l words (commandline -opc)
    set -l typed (commandline -ot)
    command -q -- $words[1]; or return 1
    set -g __fish_oarlock_found (command $words[1] complete-names -- $words "$typed" 2>/dev/null)
end
complete -c oarlock -n __fish_oarlock_names -f -a '$__fish_oarlock_found'
"#;

/// Print a shell completion script
///
/// In bash, zsh and fish, the script also completes lock names by querying the cluster.
///
/// Example: source <(oarlock completions bash)
#[derive(Debug, Args)]
pub(crate) struct CompletionsArgs {
    /// Shell to generate the script for
    shell: Shell,
}

/// Returns the script that clap generates, extended by the completion of lock names.
pub(crate) fn script(args: &CompletionsArgs, mut command: Command) -> String {
    let mut bytes = Vec::new();
    clap_complete::generate(args.shell, &mut command, "oarlock", &mut bytes);
    let script = String::from_utf8_lossy(&bytes).into_owned();

    // `BASH` and `ZSH` end with a new start of clap's function, which tries lock names first.
    match args.shell {
        Shell::Bash => script.replacen(FUNCTION_START, BASH, 1),
        Shell::Zsh => script.replacen(FUNCTION_START, ZSH, 1),
        Shell::Fish => script + FISH,
        _ => script,
    }
}

/// Prints the manual page, followed by a section for each command.
pub(crate) fn man(command: Command) -> Result<(), CliError> {
    let mut page = Vec::new();
    write_pages(command, &mut page)
        .map_err(|error| CliError::usage(format!("cannot render the manual page: {error}")))?;
    print(&String::from_utf8_lossy(&page));
    Ok(())
}

pub(in crate::cli) fn write_pages(command: Command, page: &mut Vec<u8>) -> io::Result<()> {
    Man::new(command.clone()).render(page)?;

    // The global options were rendered above, and are hidden in each command's section.
    let mut root = command.mut_args(|option| option.hide(true)).disable_help_subcommand(true);
    root.build();
    for subcommand in root.get_subcommands() {
        write_section(subcommand, page)?;
        for nested in subcommand.get_subcommands() {
            write_section(nested, page)?;
        }
    }
    Ok(())
}

fn write_section(command: &Command, page: &mut Vec<u8>) -> io::Result<()> {
    let man = Man::new(command.clone());
    man.render_synopsis_section(page)?;
    man.render_description_section(page)?;
    man.render_options_section(page)?;
    if command.get_after_help().is_some() {
        man.render_extra_section(page)?;
    }
    Ok(())
}
