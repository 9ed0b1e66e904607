//! Orders that make one node inject faults into itself, and the effects that it reports. Both are
//! small files, which fault injection builds read and write (`src/storage/faults` in the repository).

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

pub(crate) struct Orders {
    path: PathBuf,
    given: BTreeMap<&'static str, String>,
}

impl Orders {
    /// Makes the file of one node. When killed, some nodes lose all unsynced data. The others lose
    /// a random part of it, torn at sector boundaries.
    pub(crate) fn new(dir: &Path, node: usize, seed: u64) -> Result<Self, String> {
        let path = dir.join(format!("node{node}.faults"));
        let torn = (seed + node as u64).is_multiple_of(2);
        let unsynced = if torn { "sectors" } else { "memory" };
        let orders = Self { path, given: BTreeMap::from([("unsynced", unsynced.to_owned())]) };
        orders.write()?;
        Ok(orders)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn give(
        &mut self,
        name: &'static str,
        value: &(impl ToString + ?Sized),
    ) -> Result<(), String> {
        self.given.insert(name, value.to_string());
        self.write()
    }

    pub(crate) fn withdraw(&mut self, name: &'static str) -> Result<(), String> {
        self.given.remove(name);
        self.write()
    }

    /// The value that the node reports under this name; zero if there is none.
    pub(crate) fn evidence(&self, name: &str) -> i64 {
        let told = fs::read_to_string(self.path.with_extension("state")).unwrap_or_default();
        let lines = told.lines().filter_map(|line| line.split_once(" = "));
        lines.filter(|(of, _)| *of == name).find_map(|(_, value)| value.parse().ok()).unwrap_or(0)
    }

    /// Deletes the report of the last process, which says nothing about the next one.
    pub(crate) fn forget_evidence(&self) {
        let _may_not_be_there = fs::remove_file(self.path.with_extension("state"));
    }

    fn write(&self) -> Result<(), String> {
        let lines = self.given.iter().map(|(name, value)| format!("{name} = {value}\n"));
        let (text, new) = (lines.collect::<String>(), self.path.with_extension("orders"));
        fs::write(&new, text)
            .and_then(|()| fs::rename(&new, &self.path))
            .map_err(|error| format!("give orders by {}: {error}", self.path.display()))
    }
}
