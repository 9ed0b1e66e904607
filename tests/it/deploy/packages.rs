//! Checks the contents of the Debian package and the archive that `cluster/package/build` creates.
//! `just package` additionally installs both in clean containers.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use crate::support::requires::{DPKG, require};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

fn stdout_of(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    assert!(output.status.success(), "{command:?}: {}", text(&output.stderr));
    text(&output.stdout)
}

#[test]
#[ignore = "needs dpkg-deb"]
fn packages_contain_all_required_files() {
    require(&[DPKG]);
    let dir = tempfile::tempdir().expect("a temp directory is created");
    // Package a wrapper script, because the binary under test is too large to pack in a test.
    let program = dir.path().join("program");
    let script = format!("#!/bin/sh\nexec '{}' \"$@\"\n", env!("CARGO_BIN_EXE_oarlock"));
    fs::write(&program, script).expect("the file is written");
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).expect("the mode is set");
    let build = Path::new(ROOT).join("cluster/package/build");
    let paths = stdout_of(Command::new(build).arg(&program).arg(dir.path()));
    let paths: Vec<&Path> = paths.lines().map(Path::new).collect();
    let [package, archive] = paths[..] else { panic!("a package and an archive: {paths:?}") };
    let field = |name| stdout_of(Command::new("dpkg-deb").arg("--field").arg(package).arg(name));
    assert_eq!(field("Version").trim(), env!("CARGO_PKG_VERSION"));

    let root = dir.path().join("root");
    stdout_of(Command::new("dpkg-deb").arg("--raw-extract").arg(package).arg(&root));
    let text = |path: &str| fs::read_to_string(root.join(path)).expect(path);
    let unit = text("usr/lib/systemd/system/oarlock.service");
    let started = unit
        .lines()
        .find_map(|line| line.strip_prefix("ExecStart=/"))
        .expect("the unit has ExecStart");
    let installed = root.join(started.split(' ').next().expect("the command has a path"));
    assert!(stdout_of(Command::new(installed).arg("--version")).starts_with("oarlock "));
    for script in ["postinst", "prerm", "postrm"] {
        stdout_of(Command::new("sh").arg("-n").arg(root.join("DEBIAN").join(script)));
    }
    let completions = [
        ("usr/share/bash-completion/completions/oarlock", "complete"),
        ("usr/share/zsh/vendor-completions/_oarlock", "#compdef oarlock"),
        ("usr/share/fish/vendor_completions.d/oarlock.fish", "complete -c oarlock"),
        ("usr/share/doc/oarlock/examples/sample.toml", "node_id"),
    ];
    for (path, part) in completions {
        assert!(text(path).contains(part), "{path}");
    }
    let page = stdout_of(
        Command::new("gzip").arg("-dc").arg(root.join("usr/share/man/man1/oarlock.1.gz")),
    );
    assert!(page.contains("oarlock"), "{page}");

    let listed = stdout_of(Command::new("tar").arg("-tzf").arg(archive));
    for file in ["bin/oarlock", "share/man/man1/oarlock.1.gz", "examples/oarlock.service"] {
        assert!(listed.lines().any(|line| line.ends_with(file)), "{file} in {listed}");
    }
}
