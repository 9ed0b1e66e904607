//! Controls the failpoints of a node that was built with the `proof` feature.
//!
//! Disk and clock faults are hard to cause from outside, so such a build simulates them. The
//! harness writes `name = value` lines to a control file that the node reads. The node reports
//! evidence, such as the number of failed fsyncs, in a `.state` file of the same format. The node's
//! side is implemented in `oarlock-storage`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The failpoints that are set on one node, and the control file that passes them to it.
pub(crate) struct Failpoints {
    path: PathBuf,
    given: BTreeMap<&'static str, String>,
}

impl Failpoints {
    /// Creates the control file of one node. The seed decides how the node behaves when it is
    /// killed: it loses either all unsynced data, or a random part that is torn at sector
    /// boundaries.
    pub(crate) fn new(dir: &Path, node: usize, seed: u64) -> Result<Self, String> {
        let path = dir.join(format!("node{node}.faults"));
        let torn = (seed + node as u64).is_multiple_of(2);
        let unsynced = if torn { "sectors" } else { "memory" };
        let failpoints = Self { path, given: BTreeMap::from([("unsynced", unsynced.to_owned())]) };
        failpoints.write()?;
        Ok(failpoints)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    pub(crate) fn set(
        &mut self,
        name: &'static str,
        value: &(impl ToString + ?Sized),
    ) -> Result<(), String> {
        self.given.insert(name, value.to_string());
        self.write()
    }

    pub(crate) fn clear(&mut self, name: &'static str) -> Result<(), String> {
        self.given.remove(name);
        self.write()
    }

    /// The evidence counter that the node reports under this name, or zero if there is none.
    pub(crate) fn evidence(&self, name: &str) -> i64 {
        let summary = fs::read_to_string(self.path.with_extension("state")).unwrap_or_default();
        let lines = summary.lines().filter_map(|line| line.split_once(" = "));
        lines.filter(|(of, _)| *of == name).find_map(|(_, value)| value.parse().ok()).unwrap_or(0)
    }

    /// Deletes the evidence of the previous process, so that it is not attributed to the next one.
    pub(crate) fn clear_evidence(&self) {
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
