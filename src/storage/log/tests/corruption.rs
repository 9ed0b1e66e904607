//! Tests recovery from torn writes, corrupt records and missing segments.

use super::*;
use crate::disk::preallocate;

/// Returns a closed log with a vote and the entries up to `last`, each synced separately.
fn written(last: u64) -> MemoryFiles {
    let files = MemoryFiles::new();
    let store = open(&files);
    save_vote(&store, 1).unwrap();
    append_range(&store, 1, 0..=last);
    drop(store);
    files
}

/// Asserts that opening fails with the file name and advice in the error, and modifies no file.
fn assert_rejected(files: &MemoryFiles, name: &str) {
    let before = files.image();
    let error = try_open(files, SMALL).err().expect("the log is rejected").to_string();
    assert!(error.contains(name), "{name}: {error}");
    assert!(error.contains("rebuild this node from its peers"), "{error}");
    assert_eq!(files.image(), before, "a refused log was changed");
}

/// Returns the name of the last non-empty segment and the offset after its records, where a witness
/// may be.
fn last_used(files: &MemoryFiles) -> (String, usize) {
    let image = files.image();
    let used = image.iter().rev().find(|(_, bytes)| bytes.iter().any(|byte| *byte != 0));
    let (name, bytes) = used.unwrap();
    let sequence = u64::from_str_radix(&name[4..20], 16).unwrap();
    (name.clone(), record::scan(bytes, sequence).1)
}

#[test]
fn torn_tail_loses_only_torn_records() {
    let intact = written(25);
    let (name, end) = last_used(&intact);
    for cut in 1..40 {
        let files = intact.crash(Survival::Everything);
        // Simulate a power loss during the last write, before its witness exists.
        files.damage(&name, |bytes| bytes[end - cut..].fill(0));
        let store = open(&files);
        let last = store.bounds().0.unwrap().index;
        // A record takes 22 bytes, so the longer cuts reach into the one before.
        assert!(last == 24 || (cut > 20 && last == 23), "cut {cut} left {last}");
        append_range(&store, 2, last + 1..=last + 3);
        drop(store);
        assert_eq!(ids(&open(&files)).len() as u64, last + 4, "cut {cut}");
    }
}

#[test]
fn intact_record_after_torn_record_is_discarded() {
    let files = MemoryFiles::new();
    let store = try_open(&files, LogOptions::default()).unwrap();
    save_vote(&store, 1).unwrap();
    append_range(&store, 1, 0..=0);
    let (name, before) = last_used(&files);
    append(&store, vec![blank(1, 1), blank(1, 2)]).unwrap();
    drop(store);
    // One write of two records, of which only the second reached the disk.
    let (_, end) = last_used(&files);
    files.damage(&name, |bytes| {
        bytes[before + 3..before + 8].fill(0);
        bytes[end..].fill(0);
    });
    let store = open(&files);
    assert_eq!(ids(&store), [log_id(1, 0)]);
    append_range(&store, 2, 1..=1);
    drop(store);
    assert_eq!(ids(&open(&files)), [log_id(1, 0), log_id(2, 1)]);
}

#[test]
fn bit_flip_in_durable_record_is_rejected() {
    let intact = written(60);
    let names: Vec<String> = intact.image().into_keys().collect();
    for (name, at) in [(&names[0], 3), (&names[0], 60), (&names[1], 0), (&names[1], 400)] {
        let files = intact.crash(Survival::Everything);
        files.damage(name, |bytes| bytes[at] ^= 4);
        assert_rejected(&files, name);
    }
    let (name, end) = last_used(&intact);
    for at in (0..end - 80).step_by(7) {
        let files = intact.crash(Survival::Everything);
        files.damage(&name, |bytes| bytes[at] ^= 1);
        assert_rejected(&files, &name);
    }
}

#[test]
fn zeroed_range_in_durable_records_is_rejected() {
    let files = written(60);
    let (name, _) = last_used(&files);
    files.damage(&name, |bytes| bytes[40..90].fill(0));
    assert_rejected(&files, &name);
}

#[test]
fn missing_segment_is_rejected() {
    let intact = written(60);
    let (last, _) = last_used(&intact);
    for name in intact.image().into_keys().filter(|name| *name <= last) {
        let files = intact.crash(Survival::Everything);
        files.remove(&name).unwrap();
        if name == last {
            // Without the prepared segment only the seal before it shows that one is missing.
            let prepared: Vec<String> =
                files.image().into_keys().filter(|other| *other > last).collect();
            for name in prepared {
                files.remove(&name).unwrap();
            }
        }
        assert_rejected(&files, &name);
    }
}

#[test]
fn segment_with_lost_seal_is_rejected() {
    let files = written(60);
    let name = segment_name(2);
    files.damage(&name, |bytes| bytes[350..].fill(0));
    assert_rejected(&files, &name);
}

#[test]
fn entries_without_vote_are_rejected() {
    let files = MemoryFiles::new();
    let store = open(&files);
    append_range(&store, 1, 0..=0);
    drop(store);
    // The first entry of a cluster is written before its first vote.
    let store = open(&files);
    append_range(&store, 1, 1..=1);
    drop(store);
    assert_rejected(&files, &segment_name(1));
}

#[test]
fn newer_log_format_is_rejected_unmodified() {
    let files = written(3);
    let name = segment_name(1);
    files.damage(&name, |bytes| {
        bytes[0] = 2;
        let end = 6 + bytes[2] as usize;
        let seed = crc32c::crc32c_append(crc32c::crc32c(&1_u64.to_le_bytes()), &[0; 8]);
        let checksum = crc32c::crc32c_append(seed, &bytes[..end]);
        bytes[end..end + 4].copy_from_slice(&checksum.to_le_bytes());
    });
    let before = files.image();
    let error = try_open(&files, SMALL).err().unwrap().to_string();
    assert!(error.contains("written by a newer oarlock"), "{error}");
    assert_eq!(files.image(), before);
}

#[test]
fn first_segment_without_header_is_recreated() {
    for length in [0, 10, 512] {
        let files = MemoryFiles::new();
        preallocate(&files, &segment_name(1), length).unwrap();
        let store = open(&files);
        assert!(store.is_empty());
        save_vote(&store, 1).unwrap();
        append_range(&store, 1, 0..=2);
        drop(store);
        assert_eq!(ids(&open(&files)).len(), 3);
    }
}
