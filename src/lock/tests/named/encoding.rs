//! Tests of the persistent state since feature level 6, such as that of named holders: the golden
//! bytes of commands and rows, and the state after a restore.

use std::fmt::Write as _;

use oarlock_core::command::{Command, Entry, LEVEL, Operation};
use oarlock_core::ids::Token;
use oarlock_core::machine::Machine;
use oarlock_core::snapshot::{Row, RowKey};
use oarlock_core::time::LeaseTime;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::script_syntax::parse;

/// Returns the encoded value in hex, after checking that it decodes to the same value.
fn hex<T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug>(value: &T) -> String {
    let config = bincode::config::standard();
    let bytes = bincode::serde::encode_to_vec(value, config).expect("the value encodes");
    let (decoded, read) =
        bincode::serde::decode_from_slice::<T, _>(&bytes, config).expect("the bytes decode");
    assert_eq!((&decoded, read), (value, bytes.len()));
    bytes.iter().fold(String::new(), |mut text, byte| {
        write!(text, "{byte:02x}").expect("a string grows");
        text
    })
}

fn after(lines: &[&str]) -> Machine {
    after_level(LEVEL, lines)
}

fn after_level(level: u16, lines: &[&str]) -> Machine {
    let commands = lines.iter().map(|line| parse::command(line)).collect();
    let mut machine = Machine::new();
    machine.apply(&Entry { level, wall_ms: 250, commands }).expect("the level is known");
    machine
}

/// These bytes are the storage format. If they changed, an upgraded node could not read its own
/// disk.
#[test]
fn commands_and_rows_of_holders_have_fixed_bytes() {
    let lines = [
        "1 acquire a id=1",
        "1 hand-over-to 1 id=2 as=7/run ttl=1h account=3:-:-",
        "2 inside a:3 as=7/run held=yes",
        "2 bind b:free:put/4/doc/never as=7/run",
        "3 edit 2 for=8784h reason=why",
        "3 persist b:5 as=ann ttl=none background=yes",
        "3 edit freeze:a token=1 for=none",
        "4 with a:6 take-over=why",
        "4 renew-holder as=7/run ttl=2s lock=a",
        "4 release-holder as=bob lock=a",
        "5 with c:7:1/2 min=8784h",
        "5 with c:8:2/3 wait=1s",
        "5 with d:9 min=1m",
        "5 release 9",
        "5 with b:10 d:11 e:12 any=yes count=2 wait=1s",
    ];
    let commands: Vec<Command> = lines[1..].iter().map(|line| parse::command(line).1).collect();
    let is_release = |command: &Command| matches!(command.operation, Operation::Release { .. });
    assert!(commands.iter().all(|command| command.level() == 6 || is_release(command)));
    let is_new = |(key, _): &(RowKey, Row)| {
        matches!(
            key,
            RowKey::Lease(_)
                | RowKey::Holder(_)
                | RowKey::HolderAccount(_)
                | RowKey::PermitLimit(_)
                | RowKey::MinHold(_)
        )
    };
    let machine = after_level(6, &lines);
    let rows =
        machine.rows().filter(is_new).map(|(key, row)| format!("{} {}", hex(&key), hex(&row)));
    let bytes: Vec<String> = commands.iter().map(hex).chain(rows).collect();
    assert_eq!(bytes, include_str!("encoding.txt").lines().collect::<Vec<_>>());
}

/// These bytes are the storage format of feature level 7, and must not change.
#[test]
fn commands_and_rows_of_level_7_have_fixed_bytes() {
    let lines = [
        "1 persist a:1 as=run ttl=exempt",
        "1 persist b:2 as=run ttl=default",
        "1 persist c:3 as=run ttl=2s+ delay=5s",
        "2 inherit d:4 as=run",
        "2 inherit d:5 as=run in=4",
        "2 inherit c:6 as=run ttl=1s",
        "3 once job:7 period=10s at=20s account=3:-:-",
        "3 acquire job id=8 wait=2h",
        "4 renew-holder as=run ttl=1h request=101",
        "4 release-holder as=run lock=b request=102",
        "4 release-holder as=run abandoned=yes request=103",
    ];
    let commands = lines.map(|line| parse::command(line).1);
    assert!(commands.iter().all(|command| command.level() == 7));
    let machine =
        after_level(7, &[&lines[..], &["2000 inside c:9 as=run held=yes wait=1m"]].concat());
    let is_new = |key: &RowKey| {
        matches!(
            key,
            RowKey::Lease(_)
                | RowKey::RequestTombstones(_)
                | RowKey::LockDelay(_)
                | RowKey::Tick(_)
                | RowKey::TickAccount(_)
        )
    };
    let rows = machine.rows().filter(|(key, _)| is_new(key));
    let rows = rows.map(|(key, row)| format!("{} {}", hex(&key), hex(&row)));
    let bytes: Vec<String> = commands.iter().map(hex).chain(rows).collect();
    assert_eq!(bytes, include_str!("encoding_level_7.txt").lines().collect::<Vec<_>>());
}

/// These bytes are the storage format of feature level 8, and must not change.
#[test]
fn commands_outcomes_and_rows_of_level_8_have_fixed_bytes() {
    let earlier = ["0 many c:3 d:4", "0 once job:5 period=10s at=10s", "0 release 5"];
    let lines = [
        "1 as a:1 build=7 pipeline=p account=3:-:-",
        "1 inside b:2 as=run build=8 pipeline=p",
        "1 once job:6 period=10s at=19s build=9 pipeline=p",
        "2 detach-closed 9",
        "3 fail 1 3 keep=yes reason=why",
        "3 release-kept e identity=3 request=101",
        "3 fail 4 1 9 stopped=yes reason=why",
    ];
    let commands = lines.map(parse::command);
    assert!(commands.iter().all(|(_, command)| command.level() == 8));
    let mut bytes: Vec<String> = commands.iter().map(|(_, command)| hex(command)).collect();

    let mut machine = after_level(8, &earlier);
    let entry = Entry { level: 8, wall_ms: 250, commands: commands.into() };
    let outcomes = machine.apply(&entry).expect("the level is known").outcomes;
    bytes.extend(outcomes.last().map(hex));

    let is_new = |key: &RowKey| {
        matches!(
            key,
            RowKey::Lease(_)
                | RowKey::RequestTombstones(_)
                | RowKey::PipelineBuild(_)
                | RowKey::PipelineBuildAccount(_)
                | RowKey::EarlyTick(_)
        )
    };
    let rows = machine.rows().filter(|(key, _)| is_new(key));
    bytes.extend(rows.map(|(key, row)| format!("{} {}", hex(&key), hex(&row))));
    assert_eq!(bytes, include_str!("encoding_level_8.txt").lines().collect::<Vec<_>>());
}

#[test]
fn row_of_ended_waits_has_fixed_bytes() {
    let machine = after(&["0 acquire a id=1", "0 acquire a id=2 wait=1s", "1000 advance"]);
    let (key, row) = machine.rows().last().expect("the state has rows");
    let wait = "016108636c69656e742d32000000fbe803fbe80301fc40420f00fa0500";
    let blocker = "000001610108636c69656e742d3100010101fa";
    assert_eq!((hex(&key), hex(&row)), ("1e0161".to_owned(), format!("011401{wait}01{blocker}00")));
}

#[test]
fn import_rejects_rows_of_level_8_without_their_subject() {
    let error_without = |lines: &[&str], is_missing: fn(&RowKey) -> bool| {
        let machine = after(lines);
        let rows = machine.rows().filter(|(key, _)| !is_missing(key));
        Machine::from_rows(rows).expect_err("a row is missing").0
    };

    let early_run =
        ["0 once job:1 period=10s at=0s", "0 release 1", "0 once job:2 period=10s at=9s"];
    let error = error_without(&early_run, |key| matches!(key, RowKey::Tick(_)));
    assert!(error.contains("missing tick of job"), "{error}");

    let build = ["0 as db:1 build=7 pipeline=main", "0 release 1"];
    let error = error_without(&build, |key| matches!(key, RowKey::Lock(_)));
    assert!(error.contains("missing lock db"), "{error}");
}

#[test]
fn restored_kept_lease_has_no_deadline() {
    let backup = after(&["0 as db:1 max=5s", "0 fail 1 keep=yes"]);
    let mut machine = Machine::from_rows(backup.rows()).expect("the rows are valid");
    machine.restored(Token(0)).expect("tokens are left");
    machine.check().expect("every invariant holds");
    assert_eq!(machine.lock(&parse::name("db"), 1, 0).holders[0].deadline, None);

    let commands = vec![parse::command("1 release-kept db request=101")];
    machine.apply(&Entry { level: LEVEL, wall_ms: 0, commands }).expect("the level is known");
    assert_eq!(machine.totals().leases_held, 0);
}

#[test]
fn holder_delay_row_has_fixed_bytes_and_requires_level_7() {
    let lines = ["0 persist a:1 as=run", "0 inside b:2 as=run", "0 release-holder as=run lock=b"];
    let delays = |level| -> Vec<String> {
        let machine = after_level(level, &lines);
        let rows = machine.rows().filter(|(key, _)| matches!(key, RowKey::HolderDelay(_)));
        rows.map(|(key, row)| format!("{} {}", hex(&key), hex(&row))).collect()
    };
    assert_eq!(delays(7), ["19000372756e 0111fc80969800"]);
    assert_eq!(delays(6), [] as [String; 0]);
}

#[test]
fn archive_row_has_fixed_bytes() {
    let mut machine = Machine::with_limits(parse::limits("limits history_max=1"));
    let lines = ["0 acquire a id=1", "0 release 1", "0 acquire b id=2", "0 release 2"];
    let commands = lines.map(parse::command).into();
    machine.apply(&Entry { level: LEVEL, wall_ms: 250, commands }).expect("the level is known");
    let (key, row) = machine.rows().last().expect("the state has rows");
    assert_eq!(
        [hex(&key), hex(&row)],
        ["150161", "0110020101610108636c69656e742d310000fa00000100fa00"]
    );
}

#[test]
fn restored_holder_keeps_leases_and_restarts_ttl() {
    let backup = after(&[
        "0 persist a:1 as=7/run ttl=10s",
        "0 bind b:free:put/2/doc/never as=7/run",
        "9000 advance",
    ]);
    let mut machine = Machine::from_rows(backup.rows()).expect("the rows are valid");
    machine.restored(Token(0)).expect("tokens are left");
    machine.check().expect("every invariant holds");
    let holder = machine.named_holder(&parse::holder_id("7/run")).expect("the holder");
    assert_eq!(holder.deadline, Some(LeaseTime::default().plus_ms(19_000)));
    assert_eq!(holder.leases.len(), 2);
}

#[test]
fn import_rejects_holder_without_leases_and_vice_versa() {
    let machine = after(&["0 persist a:1 as=run"]);
    let without_holder = machine.rows().filter(|(key, _)| !matches!(key, RowKey::Holder(_)));
    let error = Machine::from_rows(without_holder).expect_err("a lease without its holder");
    assert!(error.0.contains("missing named holder"), "{error}");
    let without_lease = machine.rows().filter(|(key, _)| !matches!(key, RowKey::Lease(_)));
    let error = Machine::from_rows(without_lease).expect_err("a holder without a lease");
    assert!(error.0.contains("has no lease"), "{error}");
}

#[test]
fn holder_at_lease_limit_expires_atomically() {
    let mut lines: Vec<String> =
        (1..=1_001).map(|id| format!("0 persist {id}:{id} as=run")).collect();
    lines.push("10000 release 2000".to_owned());
    let mut machine = after(&lines.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(machine.totals().leases_held, 1_000, "a client's command does not pay for the end");
    let commands = vec![parse::command("10000 advance")];
    machine.apply(&Entry { level: LEVEL, wall_ms: 0, commands }).expect("the level is known");
    assert_eq!((machine.totals().leases_held, machine.totals().sessions), (0, 0));
}

#[test]
fn min_hold_over_one_day_requires_level_6() {
    for account in ["", "account=1:-:-"] {
        let level = |min: &str| parse::command(&format!("0 as a:1 min={min} {account}")).1.level();
        assert_eq!((level("24h"), level("86400001ms")), (5, 6));
    }
}

/// The members have diverged, so one has leases that the other is missing.
#[test]
fn persistent_lease_on_diverged_member_blocks_lock_for_holder_ttl() {
    let other = after(&["0 inside a:1 as=run ttl=5s", "0 persist a:2 as=run ttl=72h"]);
    let mut machine = after(&["0 advance"]);
    assert_eq!(machine.protect(&other), 1);
    let closed_until = machine.lock(&parse::name("a"), 0, 0).closed_until;
    assert_eq!(closed_until, Some(LeaseTime::default().plus_ms(72 * 3_600_000)));
}

#[test]
fn build_account_row_has_fixed_bytes_and_requires_level_7() {
    let owners = |level| -> Vec<String> {
        let machine = after_level(level, &["0 as a:1 build=3 account=7:-:-"]);
        let rows = machine.rows().filter(|(key, _)| matches!(key, RowKey::BuildAccount(_)));
        rows.map(|(key, row)| format!("{} {}", hex(&key), hex(&row))).collect()
    };
    assert_eq!(owners(7), ["1a0161 010907"]);
    assert_eq!(owners(6), [] as [String; 0]);
}
