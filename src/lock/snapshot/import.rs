//! Builds the state from its rows, and refuses rows that are no state.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::ToString;
use alloc::vec::Vec;

use crate::command::named::HolderId;
use crate::deadlines::Due;
use crate::end_index::{LogKind, Spot};
use crate::history::{ArchiveRow, EndedGrants, PastGrant};
use crate::holder_table::HolderRow;
use crate::ids::{
    AccountId, LeaseId, LockName, RecordKey, RequestId, Revision, SessionId, Subject,
};
use crate::image::{
    Answer, BadImage, Lease, LockRow, Meta, ROW_VERSION, Row, RowKey, RowValue, Session,
};
use crate::level::LEVEL;
use crate::limits::Limits;
use crate::locks::{Newest, Rare};
use crate::machine::{Machine, Thaw};
use crate::outcome::{TickRun, ValueInfo};
use crate::records::{Record, Records};
use crate::requests::EndLog;
use crate::session_table::OpenedSession;
use crate::table::Seat;
use crate::thaws::Thaws;
use crate::time::LeaseTime;
use crate::usage::Counted;

impl Machine {
    /// Builds the machine from its rows, which may come in any order.
    pub fn from_rows(rows: impl IntoIterator<Item = (RowKey, Row)>) -> Result<Self, BadImage> {
        Self::from_rows_with_limits(rows, Limits::default())
    }

    /// Builds the machine from its rows, with the limits that it ran with.
    pub fn from_rows_with_limits(
        rows: impl IntoIterator<Item = (RowKey, Row)>,
        limits: Limits,
    ) -> Result<Self, BadImage> {
        let mut parts = Parts::default();
        for (key, row) in rows {
            parts.sort_in(key, row)?;
        }
        parts.assemble(limits)
    }
}

/// Rows by kind, before the machine is built from them.
#[derive(Default)]
struct Parts {
    meta: Option<Meta>,
    locks: BTreeMap<LockName, LockRow>,
    leases: BTreeMap<LeaseId, Box<Lease>>,
    sessions: BTreeMap<SessionId, Session>,
    answers: BTreeMap<u64, Vec<Answer>>,
    recent: BTreeMap<u64, Vec<Answer>>,
    values: BTreeMap<LockName, Box<ValueInfo>>,
    history: BTreeMap<u64, Vec<PastGrant>>,
    archive: BTreeMap<LockName, ArchiveRow>,
    record_revision: Option<Revision>,
    records: BTreeMap<RecordKey, Record>,
    accounts: BTreeMap<Counted, AccountId>,
    put_off: BTreeMap<LockName, LeaseTime>,
    builds: BTreeMap<LockName, Newest>,
    thaws: BTreeMap<LockName, Thaw>,
    holders: BTreeMap<HolderId, HolderRow>,
    permit_limits: BTreeMap<LockName, u32>,
    minimums: BTreeMap<LockName, LeaseTime>,
    lock_delays: BTreeMap<LockName, LeaseTime>,
    ticks: BTreeMap<LockName, Box<TickRun>>,
}

fn other_kind(key: &RowKey) -> BadImage {
    BadImage(format!("{key:?} holds a row of another kind"))
}

impl Parts {
    fn sort_in(&mut self, key: RowKey, row: Row) -> Result<(), BadImage> {
        if row.version != ROW_VERSION {
            return Err(BadImage(format!(
                "a row has version {}, this build knows version {ROW_VERSION}",
                row.version
            )));
        }
        let twice = match (key, row.value) {
            (RowKey::Meta, RowValue::Meta(meta)) => self.meta.replace(meta).is_some(),
            (RowKey::Lock(name), RowValue::Lock(row)) => self.locks.insert(name, row).is_some(),
            (RowKey::Lease(id), RowValue::Lease(row)) => self.leases.insert(id, row).is_some(),
            (RowKey::Session(id), RowValue::Session(row)) => {
                self.sessions.insert(id, row).is_some()
            }
            (RowKey::Answers(no), RowValue::Chunk(row)) => self.answers.insert(no, row).is_some(),
            (RowKey::Recent(no), RowValue::Chunk(row)) => self.recent.insert(no, row).is_some(),
            (RowKey::Value(name), RowValue::Value(row)) => self.values.insert(name, row).is_some(),
            (RowKey::History(no), RowValue::History(row)) => self.history.insert(no, row).is_some(),
            (RowKey::RecordRevision, RowValue::RecordRevision(row)) => {
                self.record_revision.replace(row).is_some()
            }
            (RowKey::Record(key), RowValue::Record(row)) => {
                self.records.insert(key, *row).is_some()
            }
            (key, RowValue::Account(row)) => {
                let counted = key.counted().ok_or_else(|| other_kind(&key))?;
                self.accounts.insert(counted, row).is_some()
            }
            (RowKey::PutOff(name), RowValue::PutOff(row)) => {
                self.put_off.insert(name, row).is_some()
            }
            (RowKey::Build(name), RowValue::Build(row)) => self.builds.insert(name, row).is_some(),
            (RowKey::Thaw(name), RowValue::Thaw(row)) => self.thaws.insert(name, row).is_some(),
            (RowKey::Holder(id), RowValue::Holder(row)) => self.holders.insert(*id, row).is_some(),
            (RowKey::PermitLimit(name), RowValue::PermitLimit(row)) => {
                self.permit_limits.insert(name, row).is_some()
            }
            (RowKey::Minimum(name), RowValue::Minimum(row)) => {
                self.minimums.insert(name, row).is_some()
            }
            (RowKey::Archive(name), RowValue::Archive(row)) => {
                self.archive.insert(name, row).is_some()
            }
            (RowKey::LockDelay(name), RowValue::LockDelay(row)) => {
                self.lock_delays.insert(name, row).is_some()
            }
            (RowKey::Tick(name), RowValue::Tick(row)) => self.ticks.insert(name, row).is_some(),
            (key, _) => return Err(other_kind(&key)),
        };
        if twice { Err(BadImage("a key comes twice".to_string())) } else { Ok(()) }
    }

    fn assemble(self, limits: Limits) -> Result<Machine, BadImage> {
        let meta = self.meta.ok_or_else(|| BadImage("the clock is missing".to_string()))?;
        if meta.level > LEVEL {
            return Err(BadImage(format!(
                "it was written at level {}, this build knows levels up to {LEVEL}",
                meta.level
            )));
        }
        let mut machine = Machine::with_limits(limits);
        machine.level = meta.level;
        machine.clock = meta.clock;
        machine.token_last = meta.token_last;
        machine.revision = meta.revision;
        machine.changes.meta = Some(meta);
        for (name, row) in self.locks {
            if let Some(closed_until) = row.closed_until {
                machine.deadlines.add(closed_until, Due::Lock(name.clone()));
                machine.closed_count = machine.closed_count.saturating_add(1);
            }
            let place = machine.table.locks.enter(&name).lock;
            if let Some(lock) = machine.table.locks.at_mut(place) {
                lock.note_token(row.last_token);
                lock.revision = row.revision;
                lock.change_rare(|rare| rare.closed_until = row.closed_until);
            }
        }
        machine.restore_rare(self.values, self.builds)?;
        machine.restore_field(self.permit_limits, |rare, limit| rare.new_limit = Some(limit))?;
        machine.restore_field(self.minimums, |rare, until| rare.minimum_until = Some(until))?;
        machine.restore_field(self.lock_delays, |rare, until| rare.delay_until = Some(until))?;
        machine.restore_ticks(self.ticks)?;
        machine.thaws = Thaws::new(self.thaws);
        machine.history = EndedGrants::from_rows(self.history, self.archive)
            .map_err(|number| BadImage(format!("the history is damaged at chunk {number}")))?;
        let kept = self.records;
        let revision = self.record_revision.unwrap_or_default();
        if let Some((key, _)) = kept.iter().find(|(_, record)| record.revision > revision) {
            return Err(BadImage(format!("the record {key} has a revision that was never given")));
        }
        machine.records = Records::new(kept, revision);
        for (session_id, session) in self.sessions {
            machine.restore_session(session_id, session)?;
        }
        machine.restore_leases(self.holders, self.leases)?;
        for (counted, account) in self.accounts {
            if !machine.exists(&counted) {
                return Err(BadImage(format!("{counted:?} has an account and does not exist")));
            }
            machine.accounts.charge(counted, account);
        }
        machine.restore_put_off(self.put_off)?;
        if let Some((name, _)) = machine.table.locks.iter().find(|(_, lock)| lock.is_idle()) {
            return Err(BadImage(format!("the lock {name} has nothing to be remembered for")));
        }
        machine.restore_log(LogKind::Answers, self.answers)?;
        machine.restore_log(LogKind::Recent, self.recent)?;
        Ok(machine)
    }
}

impl Machine {
    fn restore_rare(
        &mut self,
        values: BTreeMap<LockName, Box<ValueInfo>>,
        builds: BTreeMap<LockName, Newest>,
    ) -> Result<(), BadImage> {
        self.value_count = values.len();
        self.build_count = builds.len();
        for (name, value) in values {
            let Some(lock) = self.table.locks.get_mut(&name) else {
                return Err(BadImage(format!("a value has no lock {name}")));
            };
            lock.change_rare(|rare| rare.value = Some(value));
        }
        for (name, newest) in builds {
            let Some(lock) = self.table.locks.get_mut(&name) else {
                return Err(BadImage(format!("a build has no lock {name}")));
            };
            lock.change_builds(|builds| builds.newest = Some(newest));
            self.deadlines.add(newest.kept_until, Due::Build(name));
        }
        Ok(())
    }

    fn restore_ticks(&mut self, ticks: BTreeMap<LockName, Box<TickRun>>) -> Result<(), BadImage> {
        self.tick_count = ticks.len();
        for (name, run) in &ticks {
            self.deadlines.add(run.kept_until, Due::Tick(name.clone()));
        }
        self.restore_field(ticks, |rare, run| rare.tick = Some(run))
    }

    /// Sets one field of each lock that has a row for it.
    fn restore_field<T>(
        &mut self,
        rows: BTreeMap<LockName, T>,
        set: fn(&mut Rare, T),
    ) -> Result<(), BadImage> {
        for (name, row) in rows {
            let Some(lock) = self.table.locks.get_mut(&name) else {
                return Err(BadImage(format!("a row has no lock {name}")));
            };
            lock.change_rare(|rare| set(rare, row));
        }
        Ok(())
    }

    fn restore_put_off(&mut self, put_off: BTreeMap<LockName, LeaseTime>) -> Result<(), BadImage> {
        for (name, since) in put_off {
            let Some(lock) = self.table.locks.get_mut(&name) else {
                return Err(BadImage(format!("waiters of no lock {name} are put off")));
            };
            lock.change_rare(|rare| rare.put_off_at = Some(since));
            self.deadlines.put_off.insert((since, name));
        }
        Ok(())
    }

    fn restore_session(&mut self, session_id: SessionId, session: Session) -> Result<(), BadImage> {
        self.restore_request(session.request_id, Subject::Session(session_id))?;
        self.deadlines.add(session.deadline, Due::Session(session_id));
        let opened = OpenedSession { session, leases: BTreeSet::new() };
        self.sessions.open.insert(session_id, opened);
        Ok(())
    }

    fn restore_leases(
        &mut self,
        holders: BTreeMap<HolderId, HolderRow>,
        leases: BTreeMap<LeaseId, Box<Lease>>,
    ) -> Result<(), BadImage> {
        for (id, row) in &holders {
            self.table.named.entry(id.clone()).or_default().row = *row;
        }
        for (lease_id, lease) in leases {
            if lease.link().is_some_and(|link| !holders.contains_key(&link.holder)) {
                return Err(BadImage(format!("the lease {lease_id:?} has no holder")));
            }
            self.restore_lease(lease_id, *lease)?;
        }
        for id in holders.into_keys() {
            if self.table.named.get(&id).is_none_or(|holder| holder.len() == 0) {
                return Err(BadImage(format!("the holder {} has no lease", id.name)));
            }
            self.index_holder(&id);
        }
        Ok(())
    }

    fn restore_lease(&mut self, lease_id: LeaseId, mut lease: Lease) -> Result<(), BadImage> {
        // Every lease shares the text of its lock's name.
        if self.table.locks.find(&lease.name).is_none() {
            return Err(BadImage(format!("the lease {lease_id:?} has no lock {}", lease.name)));
        }
        let named = self.table.locks.enter(&lease.name);
        lease.name = named.name;
        self.restore_request(lease.request_id(), Subject::Lease(lease_id))?;
        if let Some(session_id) = lease.session_id()
            && !self.sessions.join(session_id, lease_id)
        {
            return Err(BadImage(format!("the lease {lease_id:?} has no session")));
        }
        if lease.token() > Some(self.token_last) {
            return Err(BadImage(format!("the lease {lease_id:?} has a token above the ceiling")));
        }
        if !self.table.insert(lease_id, Seat { lock: named.lock, lease }) {
            return Err(BadImage(format!("the lease {lease_id:?} has no place in its lock")));
        }
        if let Some(place) = self.table.leases.find(lease_id) {
            self.deadlines.follow(&self.table.leases, place);
        }
        Ok(())
    }

    fn restore_request(
        &mut self,
        request_id: Option<RequestId>,
        subject: Subject,
    ) -> Result<(), BadImage> {
        let Some(request_id) = request_id else { return Ok(()) };
        match self.memory.requests.insert(request_id, subject) {
            Some(_) => Err(BadImage("a request id is known twice".to_string())),
            None => Ok(()),
        }
    }

    fn restore_log(
        &mut self,
        kind: LogKind,
        chunks: BTreeMap<u64, Vec<Answer>>,
    ) -> Result<(), BadImage> {
        let log = EndLog::from_rows(chunks)
            .map_err(|number| BadImage(format!("{kind:?} is damaged at chunk {number}")))?;
        let chunks = (log.first..).take(log.kept.len());
        *self.memory.log_mut(kind) = log;
        for chunk in chunks {
            let answers = self.memory.log(kind).chunk(chunk).cloned().unwrap_or_default();
            for (answer, offset) in answers.iter().zip(0..) {
                let subject = answer.subject();
                self.restore_request(answer.request_id, subject)?;
                if self.is_known(subject) {
                    return Err(BadImage("an end is remembered twice or too early".to_string()));
                }
                self.memory.ended.insert(subject, Spot { kind, chunk, offset });
            }
        }
        Ok(())
    }
}
