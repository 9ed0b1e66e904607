//! Golden bytes of all persistent formats except the log: rows and checkpoint in sled, snapshots,
//! the `CURRENT` file and the identity.
//!
//! A node reads these bytes after an upgrade. If a test fails, add a new format version instead of
//! updating the expected values.

use std::collections::BTreeSet;
use std::fmt::Write;

use oarlock_core::command::{
    Account, Acquire, Claim, Claims, Command, ForceTarget, OpenSession, Operation,
    RecordPrecondition,
};
use oarlock_core::ids::{AccountId, Permits, Reason, RecordKey, RecordValue, SessionId, Value};
use openraft::Membership;

use super::*;
use crate::disk::Files;
use crate::identity::Identity;
use crate::snapshot::{Header, SnapshotWriter};
use crate::state_store::compression::decompress;
use crate::types::{Member, StoredMembership};

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut text, byte| {
        let _never_fails = write!(text, "{byte:02x}");
        text
    })
}

fn name(text: &str) -> LockName {
    LockName::new(text).expect("the name is valid")
}

fn acquire(lease: u128, lock: &str, mode: Mode, lifetime: LeaseLifetime) -> Acquire {
    Acquire {
        claims: Claims::One(Claim {
            lease_id: LeaseId(lease),
            name: name(lock),
            mode,
            lock_delay: LockDelay::new(0).expect("the delay is valid"),
        }),
        owner: Owner::new("me").expect("the owner is valid"),
        lifetime,
        wait: Wait::new(9_000).expect("the wait is valid"),
        grace: Grace::new(500).expect("the grace is valid"),
        request_id: None,
        metadata: Metadata::default(),
        extras: None,
    }
}

/// Returns a small state that has rows of every kind and in every state.
fn machine() -> Machine {
    let ttl = Ttl::new(60_000).expect("the TTL is valid");
    let owner = || Owner::new("me").expect("the owner is valid");
    let session_id = SessionId(1 << 100);
    let session = OpenSession {
        session_id,
        owner: owner(),
        ttl,
        request_id: Some(RequestId(90)),
        metadata: Metadata::default(),
    };
    let remembered =
        |acquire| Command::from(Acquire { request_id: Some(RequestId(91)), ..acquire });
    let own = LeaseLifetime::Ttl(ttl);
    let permits = Mode::Permits(Permits::new(2, 3).expect("the count is valid"));
    let claim = |lease, lock| Claim {
        lease_id: LeaseId(lease),
        name: name(lock),
        mode: Mode::Exclusive,
        lock_delay: LockDelay::new(0).expect("the delay is valid"),
    };
    let many = Acquire {
        claims: Claims::List(vec![claim(6, "m"), claim(7, "n")]),
        owner: owner(),
        lifetime: LeaseLifetime::Forever,
        wait: Wait::new(9_000).expect("the wait is valid"),
        grace: Grace::new(500).expect("the grace is valid"),
        request_id: None,
        metadata: Metadata::default(),
        extras: None,
    };
    let account = Account { id: AccountId(9), leases_max: None, sessions_max: None };
    let commands = [
        Command::from(session).charged_to(account),
        Command::from(acquire(1, "s", Mode::Shared, LeaseLifetime::Session(session_id))),
        Command::from(acquire(2, "p", permits, LeaseLifetime::Forever)),
        Command::from(acquire(3, "p", permits, own)),
        Command::from(Operation::Detach { lease_id: LeaseId(3) }),
        remembered(acquire(4, "v", Mode::Exclusive, own)),
        Command::from(Operation::SetValue {
            name: name("v"),
            lease_id: LeaseId(4),
            value: Some(Value::new("x").expect("the value is valid")),
        }),
        Command::from(Operation::Release { lease_id: LeaseId(4) }),
        Command::from(acquire(5, "f", Mode::Exclusive, own)),
        Command::from(Operation::ForceRelease {
            name: name("f"),
            target: ForceTarget::All,
            reason: Reason::new("because").expect("the reason is valid"),
            lock_delay: Some(LockDelay::new(700).expect("the delay is valid")),
        }),
        Command::from(many),
        Command::from(Operation::PutRecord {
            key: RecordKey::new("a/1").expect("the key is valid"),
            value: RecordValue::new(&[1, 0xff]).ok(),
            precondition: RecordPrecondition::Absent,
        }),
        Command::from(acquire(8, "q", Mode::Exclusive, own)).charged_to(account),
    ];
    let commands = (300..).map(LeaseTime).zip(commands).collect();
    let mut machine = Machine::new();
    machine.apply(&Entry { level: 1, wall_ms: 250, commands }).expect("the level is known");
    machine
}

fn position() -> SnapshotMeta {
    let member = Member {
        peer_address: "p:1".to_owned(),
        api_address: "a:2".to_owned(),
        instance_id: 1 << 100,
    };
    let nodes = std::collections::BTreeMap::from([(1, member.clone()), (2, member)]);
    let membership =
        Membership::new(vec![BTreeSet::from([1])], nodes).expect("the membership is valid");
    SnapshotMeta {
        last_log_id: Some(id(300)),
        last_membership: StoredMembership::new(Some(id(7)), membership),
    }
}

/// The sled items of `machine()` in the legacy format of feature levels up to 5. The row encoding
/// is the same in the current format. Metadata keys are shown as strings, and everything else in
/// hex.
const ROWS: [&str; 28] = [
    "meta/checksum 17fd41b349ad9ba8b2b3fd2a5af0a82a9a27d9",
    "meta/cluster 00000000000000000060010000000000",
    "meta/format 01",
    "meta/last_applied 010401fb2c01",
    "meta/membership 01010107010101020103703a3103613a32fe0000000000000000000000001000\
     00000203703a3103613a32fe00000000000000000000000010000000",
    "7200 010001fb3801070c",
    "72010166 010101040901fc95af0a00",
    "7201016d 010101050a00",
    "7201016e 010101060b00",
    "72010170 010101020400",
    "72010171 010101070c00",
    "72010173 010101010200",
    "72010176 010101030700",
    "720201 01020173026d65000102fe00000000000000000000000010000000fbf40100fddede6bd86\
     42c2f0efb2d0100000101fb2d01fafb2d010000",
    "720202 01020170026d650002020301fbf40100fdde082105c94d3299fb2e0100000102fb2e01faf\
     b2e010000",
    "720203 01020170026d650002020300fb60eafbf40100fd9399eaf667348553fb2f0100000000fc6\
     f55890001fc50a20700",
    "720206 0102016d026d65000001fbf40100fd63a206d468bcb67efb36010001000206070105fb360\
     1fafb36010000",
    "720207 0102016e026d65000001fbf40100fd63a206d468bcb67efb3601000101060106fb3601faf\
     b36010000",
    "720208 01020171026d65000000fb60eafbf40100fdc9eede7f00d82bfcfb380100000107fb3801f\
     afb380101fc3888930300",
    "7203fe00000000000000000000000010000000 0103026d6500fb60ea015afde3d39ab611234df7f\
     b2c01fb2c01fc2c889303",
    "720400 010401015bfdc850c7b1f5cfc6d500040176010300fb3301",
    "720500 01040100fd38ed259f43a61a6b00050166010402fb3501",
    "72060176 0105017803026d65fa06",
    "720700 010602017603026d650000fa00000100fa00016604026d650000fa00000102fa010762656\
     361757365",
    "7208 010701",
    "720903612f31 01080201ff01",
    "720a08 010909",
    "720bfe00000000000000000000000010000000 010909",
];

fn bytes(hex: &str) -> Vec<u8> {
    let digits: Vec<u8> = hex.bytes().collect();
    let pairs =
        digits.chunks(2).map(|pair| std::str::from_utf8(pair).expect("the text is hexadecimal"));
    pairs.map(|pair| u8::from_str_radix(pair, 16).expect("the text is hexadecimal")).collect()
}

#[test]
fn legacy_state_store_is_converted() {
    let dir = directory();
    let backend = backend(dir.path());
    let stored = ROWS.iter().map(|row| {
        let (key, value) = row.split_once(' ').expect("the row has a key and a value");
        let key = if key.starts_with("meta/") { key.as_bytes().to_vec() } else { bytes(key) };
        (key, Some(bytes(value)))
    });
    backend
        .open("view")
        .expect("the tree opens")
        .write(stored.collect())
        .expect("the rows are written");
    for _ in 0..2 {
        let kv = backend.open("view").expect("the tree opens");
        let loaded = StateStore::load("view".to_owned(), kv, CLUSTER).expect("the state loads");
        let (store, found) = loaded.expect("the store is complete");
        assert_eq!((image(&found), &store.position), (image(&machine()), &position()));
    }
    let kv = backend.open("view").expect("the tree opens");
    let unfinished = kv.get(b"meta/unfinished").expect("the read succeeds");
    assert_eq!(unfinished, Some(Vec::new()), "an earlier build does not go on from the old rows");
}

/// The checkpoint: row version, cluster id, position, number of blocks, row count and checksum.
const RECORD: &str = "01566000000001fe00000000000000000060010000000000010401fb2c0101010107010101020103703a3103613a32fe0000\
     00000000000000000000100000000203703a3103613a32fe00000000000000000000000010000000000117fd41b349ad9ba8b2b3d5550a9a";

const FIRST_BLOCK: &[u8] = b"b\0\0\0\0\0\0\0\0";

#[test]
fn state_store_with_uncompressed_blocks_is_continued() {
    let dir = directory();
    let backend = backend(dir.path());
    let open = || backend.open("view").expect("the tree opens");
    let mut block = Vec::new();
    for row in &ROWS[5..] {
        let (key, value) = row.split_once(' ').expect("the row has a key and a value");
        crate::snapshot::block::push(&mut block, &bytes(key)[1..], &bytes(value))
            .expect("the row is written");
    }
    let items = [(FIRST_BLOCK, block), (&b"meta/record"[..], bytes(RECORD))];
    open()
        .write(items.map(|(key, value)| (key.to_vec(), Some(value))).into())
        .expect("the rows are written");
    let rows = image(&machine());
    // The second round reads one block of each kind.
    for _ in 0..2 {
        let loaded = StateStore::load("view".to_owned(), open(), CLUSTER).expect("the state loads");
        let (mut store, found) = loaded.expect("the store is complete");
        assert_eq!((&image(&found), &store.position), (&rows, &position()));
        let (key, row) = rows[0].clone();
        write(&mut store, vec![(key, Some(row))], Some(&position()));
    }
    let former = open().get(b"meta/record").expect("the read succeeds");
    assert_eq!(former, None, "an older release must not read the compressed blocks");
}

#[test]
fn state_store_encoding_is_stable() {
    let dir = directory();
    let rows = image(&machine());
    let changes: Vec<_> = rows.iter().cloned().map(|(key, row)| (key, Some(row))).collect();
    write(&mut create_store(&backend(dir.path())), changes, Some(&position()));
    let db = open_unlocked(&sled::Config::new().path(dir.path().join("view"))).expect("sled opens");
    let get = |key: &[u8]| db.get(key).expect("no read error").expect("the key exists").to_vec();
    assert_eq!(hex(&get(b"meta/checkpoint")), RECORD);
    let stored = get(FIRST_BLOCK);
    let block = decompress(&stored).expect("the block decompresses");
    assert!(stored.len() < block.len());
    let (mut block, mut found) = (&block[..], Vec::new());
    while !block.is_empty() {
        let (key, value) = crate::snapshot::block::take(&mut block).expect("the row decodes");
        found.push(format!("72{} {}", hex(key), hex(value)));
    }
    assert_eq!(found, ROWS[5..]);

    // Check that every row kind of feature level 1 is covered. `oarlock_core` tests the later ones.
    let tags = |tag: fn(&(RowKey, Row)) -> Vec<u8>| -> BTreeSet<u8> {
        rows.iter().map(|row| tag(row)[0]).collect()
    };
    let keys = tags(|(key, _)| codec::encode(key));
    let values = tags(|(_, row)| codec::encode(&row.value));
    assert_eq!((keys, values), ((0..12).collect(), (0..10).collect()));
    let beyond = codec::decode::<RowKey>(&[31]).expect_err("a key that is not listed");
    assert!(beyond.to_string().contains("expected variant"), "{beyond}");
    let beyond = codec::decode::<Row>(&[1, 21]).expect_err("a row that is not listed");
    assert!(beyond.to_string().contains("expected variant"), "{beyond}");
}

#[test]
fn snapshot_encoding_is_stable() {
    let dir = directory();
    let files: Arc<dyn Files> = Arc::new(Disk::open(dir.path()).expect("the directory opens"));
    let header = Header::new(CLUSTER, position(), 2);
    let mut writer = SnapshotWriter::create(&files, "file".to_owned(), header).expect("a new file");
    let mut sum = 0_u64;
    for (key, value) in [(&b"k"[..], &b"value"[..]), (b"l", b"")] {
        writer.push(key, value).expect("the row is written");
        sum = sum.wrapping_add(crate::snapshot::checksum::row_hash(key, value));
    }
    let file = writer.finish(sum).expect("the snapshot is written");
    let mut bytes = vec![0; usize::try_from(file.bytes()).expect("the number fits")];
    file.read_at(&mut bytes, 0).expect("the read succeeds");
    let mut parts = Vec::new();
    while !bytes.is_empty() {
        let length = u32::from_le_bytes([bytes[2], bytes[3], bytes[4], bytes[5]]) as usize;
        let rest = bytes.split_off(length + codec::FRAME_BYTES);
        parts.push(hex(&bytes));
        bytes = rest;
    }
    assert_eq!(
        parts,
        [
            "01485600000001fe00000000000000000060010000000000010401fb2c0101010107010101020103\
         703a3103613a32fe000000000000000000000000100000000203703a3103613a32fe000000000000\
         0000000000001000000000026d7ab65e",
            "014217000000010000006b0500000076616c7565010000006c00000000f62f624c",
            "01540b00000002fd8e0ba18b11c5578781c9e8b021"
        ]
    );
}

#[test]
fn current_and_identity_file_encodings_are_stable() {
    let dir = directory();
    let mut generations =
        crate::state_store::generations::Generations::open(Box::new(backend(dir.path())), true)
            .expect("the directory opens");
    generations.switch("state-12").expect("the generation is switched");
    let pointer = std::fs::read(dir.path().join("CURRENT")).expect("the file is readable");
    assert_eq!(hex(&pointer), "01430800000073746174652d3132d7ac2bc5");

    let members =
        position().last_membership.nodes().map(|(id, node)| (*id, node.clone())).collect();
    let identity =
        Identity { cluster_id: CLUSTER, node_id: 2, members, joined: true, invited: false };
    identity.save(&Disk::open(dir.path()).expect("a directory")).expect("the save succeeds");
    let written = std::fs::read(dir.path().join("identity")).expect("the file is readable");
    assert_eq!(
        hex(&written),
        "014148000000fe0000000000000000006001000000000002020103703a3103613a32fe0000000000\
         00000000000000100000000203703a3103613a32fe000000000000000000000000100000000129bc\
         b435"
    );
    let invited = Identity { invited: true, ..identity };
    invited.save(&Disk::open(dir.path()).expect("the directory opens")).expect("the save succeeds");
    let written = std::fs::read(dir.path().join("identity")).expect("the file is readable");
    assert!(hex(&written).starts_with("014a48000000fe00"), "{}", hex(&written));
}
