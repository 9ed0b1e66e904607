//! Runs the procedures of docs/operations/backup.md verbatim, on the cluster that the installation
//! has created. `tests/it/cluster/quorum_loss.rs` runs the recovery from a surviving node.

use std::fs;

use super::{MONITOR, Machine, WORKSTATION, script};

const PAGE: &str = "backup.md";

/// `settings` are the `export` and `umask` lines of the operator's shell.
pub(super) fn check_procedures(machines: &[Machine], settings: &str) {
    let [workstation, nodes @ .., monitor] = machines else { panic!("too few hosts") };
    let operator = |commands: &str| workstation.run(&format!("{settings}{commands}"));

    operator("oarlock lock survivor --until-unlocked --as anna").expect("the lock is granted");
    operator(&script(PAGE, "Take a backup", WORKSTATION)).expect("the backup is taken");
    operator("oarlock restore locks.backup --inspect").expect("the backup is valid");
    monitor.run("/etc/cron.daily/oarlock-backup").expect("a nightly backup with the lock");

    let drill = monitor.run(&script(PAGE, "Test a backup", MONITOR)).expect("the drill passes");
    assert!(drill.contains("survivor") && drill.contains("The drill has passed."), "{drill}");
    operator("oarlock lock later --until-unlocked --as ben").expect("production still serves");

    operator(&script(PAGE, "Restore a backup", WORKSTATION)).expect("the restore succeeds");
    nodes.iter().for_each(Machine::wait_until_ready);
    let locks = operator("oarlock list").expect("the admin token still works");
    assert!(locks.contains("survivor") && !locks.contains("later"), "{locks}");

    check_off_site_job(monitor);
}

/// Checks that the job sends a backup, and that each failure is reported and harms no copy.
fn check_off_site_job(monitor: &Machine) {
    let server = monitor.directory.with_file_name("offsite.example.com");
    fs::create_dir(&server).expect("the directory is created");
    let copies = || monitor.run(&format!("sha256sum '{}'/oarlock/*", server.display()));
    let job_after = |commands: &str| {
        monitor
            .run(&format!("cd /var/backups/oarlock\n{commands}\n/etc/cron.daily/oarlock-offsite"))
    };
    let assert_job_fails = |commands: &str, reason: &str| {
        let output = job_after(commands).expect_err(commands);
        assert!(output.contains(reason), "{output}");
    };

    monitor.run(&script(PAGE, "Send backups off the site", MONITOR)).expect("a backup is sent");
    let inspect = format!("oarlock restore --inspect '{}'/oarlock/*", server.display());
    monitor.run(&inspect).expect("the copy is valid");
    let sent = copies().expect("the backup is copied");

    // The new backup is from the restored cluster, so it differs from the copy whose name it gets.
    let reuse_name = "name=$(ls | tail -n 1); rm ./*; /etc/cron.daily/oarlock-backup
                      mv ./* new; mv new $name";
    job_after(reuse_name).expect("an existing copy is skipped");

    let unreachable = server.with_file_name("unreachable");
    fs::rename(&server, &unreachable).expect("the file is renamed");
    assert_job_fails("", "was not sent");
    fs::rename(&unreachable, &server).expect("the file is renamed");

    assert_job_fails("truncate --size 10 ./*", "is corrupt");
    assert_job_fails("touch --date yesterday ./*", "there is no backup");
    assert_job_fails("rm ./*", "there is no backup");
    assert_eq!(copies(), Ok(sent));
}
