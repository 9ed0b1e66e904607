//! Checks the verification rule by enumerating all states of a small cluster.
//!
//! The model has three production nodes, clones of two of them, one revert, restarts, and arbitrary
//! partitions. Raft is reduced to one step: two processes that have accepted each other commit an
//! entry, after an election if necessary. Each handshake is decided by the functions in
//! [`rule`](super::rule). Two properties are checked in every state:
//!
//! - **No two holders.** No production node commits an entry at an index where production has
//!   already committed another one.
//! - **No exit of a healthy node.** A production node whose disk was not reverted never exits.
//!
//! The fault model in `docs/internals/membership.md` names two situations that no rule can detect.
//! [`World::is_undetectable`] describes them in terms of the true histories, and the search skips
//! them. To show that the search finds violations, it also runs with each part of the rule removed.

use std::collections::{BTreeMap, HashSet, VecDeque};

use oarlock_storage::incarnation::{Incarnation, IncarnationLog};
use oarlock_storage::log::DurableState;
use oarlock_storage::types::{LogId, Vote};
use openraft::vote::RaftLeaderId;

use super::rule::{self, Contradiction};
use super::{DurableMark, OwnDisk, PeerReport};

/// Machines 0 to 2 are production. Machines 3 and 4 are the clones of 0 and 1.
const MACHINES: usize = 5;
const MEMBERS: usize = 3;

/// A term and the member that leads it.
type Leadership = (u8, u8);

/// An incarnation number and a process id.
type ModelIncarnation = (u8, u8);

/// A part of the rule that a run leaves out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flaw {
    None,
    ExitsOnAnyReport,
    IgnoresIncumbent,
    IgnoresHistory,
    /// Compares the recorded incarnations of all members instead of the log ids.
    ComparesOnlyIncarnations,
    IgnoresKnownStarts,
    IgnoresMemory,
    ForgetsRejection,
    /// The rule is complete, but the search includes the undetectable situations.
    Undetectable,
}

/// A committed entry. It records the incarnations of the two processes that committed it, which also
/// distinguishes it from an entry of clones with the same log id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Entry {
    leadership: Leadership,
    records: [(u8, ModelIncarnation); 2],
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Disk {
    vote: Leadership,
    log: Vec<Entry>,
    processes: Vec<u8>,
    is_rejected: bool,
}

/// A vote, and the leadership and the length of a log.
type Position = (Leadership, (Leadership, usize));

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
struct Machine {
    /// `None` for a clone that has not been made.
    disk: Option<Disk>,
    is_running: bool,
    is_leader: bool,
    /// The position at which this process last saw each member.
    seen: [Position; MEMBERS],
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct World {
    machines: [Machine; MACHINES],
    /// The longest history that a production node has committed.
    history: Vec<Entry>,
    /// A snapshot of a production disk, until it is put back.
    image: Option<(usize, Disk)>,
    /// The reverted machine, whether it lost anything, and whether a peer has told it so.
    reverted: Option<(usize, bool, bool)>,
    commits_left: u8,
    restarts_left: u8,
    may_revert: bool,
    may_clone: bool,
}

fn vote(leadership: Leadership) -> Vote {
    let (term, leader) = leadership;
    Vote::new_committed(term.into(), leader.into())
}

fn log_id(leadership: Leadership, length: usize) -> Option<LogId> {
    (length > 0).then(|| LogId::new(vote(leadership).leader_id().to_committed(), length as u64))
}

fn start(incarnation: ModelIncarnation) -> Incarnation {
    let (number, process) = incarnation;
    Incarnation { number: number.into(), process: process.into() }
}

fn mark(position: Position) -> DurableMark {
    let (leadership, (last, length)) = position;
    DurableMark { vote: Some(vote(leadership)), entry: log_id(last, length) }
}

impl Disk {
    fn position(&self) -> Position {
        (self.vote, (self.log.last().map_or((0, 0), |entry| entry.leadership), self.log.len()))
    }

    fn incarnation(&self) -> ModelIncarnation {
        (self.processes.len().try_into().unwrap(), *self.processes.last().unwrap())
    }

    fn incarnations(&self) -> IncarnationLog {
        (1..).zip(&self.processes).map(|(number, process)| start((number, *process))).collect()
    }

    fn recorded(&self, member: usize) -> Option<ModelIncarnation> {
        let records = self.log.iter().rev().flat_map(|entry| entry.records);
        records.into_iter().find(|(id, _)| usize::from(*id) == member).map(|(_, record)| record)
    }

    /// Whether the two histories record different processes under one incarnation number of any
    /// member.
    fn records_sibling_of(&self, other: &Self) -> bool {
        let their_records: Vec<_> = other.log.iter().flat_map(|entry| entry.records).collect();
        let mut own_records = self.log.iter().flat_map(|entry| entry.records);
        own_records.any(|(member, (number, process))| {
            their_records.iter().any(|(their_member, (their_number, their_process))| {
                (*their_member, *their_number) == (member, number) && *their_process != process
            })
        })
    }

    /// Whether the history of `other` has a process of `member` that this disk never ran.
    fn was_replaced_in(&self, member: usize, other: &Self) -> bool {
        other.recorded(member).is_some_and(|(_, process)| !self.processes.contains(&process))
    }
}

impl OwnDisk for Disk {
    fn durable(&self) -> DurableState {
        let DurableMark { vote, entry } = mark(self.position());
        DurableState { vote, last: entry, committed: entry }
    }

    fn committed_near(&self, index: u64) -> Vec<LogId> {
        let length = usize::try_from(index).unwrap();
        self.log
            .get(length - 1)
            .and_then(|entry| log_id(entry.leadership, length))
            .into_iter()
            .collect()
    }
}

impl World {
    /// Returns a cluster in which all nodes have the same log and have recorded each other.
    fn new(commits_left: u8, restarts_left: u8, may_clone: bool, may_revert: bool) -> Self {
        let entry = |follower: u8| Entry {
            leadership: (1, 0),
            records: [(0, (1, 0)), (follower, (1, follower * 16))],
        };
        let history = vec![entry(1), entry(2)];
        let machines = std::array::from_fn(|index| {
            if index >= MEMBERS {
                return Machine::default();
            }
            let processes = vec![u8::try_from(index * 16).unwrap()];
            let disk = Disk { vote: (1, 0), log: history.clone(), processes, is_rejected: false };
            let seen = [disk.position(); MEMBERS];
            Machine { disk: Some(disk), is_running: true, is_leader: index == 0, seen }
        });
        Self {
            machines,
            history,
            image: None,
            reverted: None,
            commits_left,
            restarts_left,
            may_revert,
            may_clone,
        }
    }

    fn disk(&self, machine: usize) -> &Disk {
        self.machines[machine].disk.as_ref().unwrap()
    }

    fn disk_mut(&mut self, machine: usize) -> &mut Disk {
        self.machines[machine].disk.as_mut().unwrap()
    }

    /// Starts a new process, unless the disk says that the node was rejected.
    fn start(&mut self, machine: usize) {
        let is_reverted = self.reverted.is_some_and(|(reverted, ..)| reverted == machine);
        let mut disk = self.disk(machine).clone();
        let is_running = !disk.is_rejected;
        let id = machine * 16 + usize::from(is_reverted) * 8 + disk.processes.len();
        disk.processes.push(id.try_into().unwrap());
        self.machines[machine] = Machine { disk: Some(disk), is_running, ..Machine::default() };
    }

    fn exit(&mut self, machine: usize, flaw: Flaw) -> Result<(), &'static str> {
        match &mut self.reverted {
            Some((reverted, _, was_told)) if *reverted == machine => *was_told = true,
            _ if machine < MEMBERS => return Err("a healthy node exits"),
            _ => {}
        }
        self.machines[machine].is_running = false;
        self.disk_mut(machine).is_rejected = flaw != Flaw::ForgetsRejection;
        Ok(())
    }

    /// Whether `peer` has evidence that `subject` lacks something that its member once had.
    fn knows_better(&self, peer: usize, subject: usize) -> bool {
        let member = subject % MEMBERS;
        let disk = self.disk(subject);
        let (had_vote, had_log) = self.machines[peer].seen[member];
        let (vote, log) = disk.position();
        vote < had_vote || log < had_log || disk.was_replaced_in(member, self.disk(peer))
    }

    /// Whether a connection is one that the fault model excludes. `reachable` has the production
    /// nodes that the listener can dial, including itself.
    fn is_undetectable(&self, dialer: usize, listener: usize, reachable: &[usize]) -> bool {
        if dialer >= MEMBERS {
            // A clone that looks like its original after a move.
            let clone = self.disk(dialer);
            let mut entries = clone.log.iter().zip(&self.disk(listener).log);
            return listener < MEMBERS
                && !reachable.contains(&(dialer % MEMBERS))
                && entries.all(|(a, b)| a.leadership == b.leadership)
                && !reachable.iter().any(|index| self.disk(*index).was_replaced_in(*index, clone))
                && !self.knows_better(listener, dialer);
        }
        // A reverted node that has met no peer with evidence.
        match self.reverted {
            Some((restarted, true, false)) if restarted == dialer => {
                !self.knows_better(listener, dialer)
            }
            Some((restarted, true, false)) if restarted == listener => {
                !self.knows_better(dialer, listener)
            }
            _ => false,
        }
    }

    fn check(&self, own: usize, peer: usize, flaw: Flaw) -> Result<(), Contradiction> {
        let member = own % MEMBERS;
        let theirs = self.disk(peer);
        let mut report = PeerReport {
            incarnation: start(theirs.incarnation()),
            durable: mark(theirs.position()),
            yours: mark(self.machines[peer].seen[member]),
            your_incarnation: theirs.recorded(member).map(start),
        };
        match flaw {
            Flaw::ComparesOnlyIncarnations if theirs.records_sibling_of(self.disk(own)) => {
                return Err(Contradiction::Diverged);
            }
            Flaw::IgnoresHistory | Flaw::ComparesOnlyIncarnations => report.durable.entry = None,
            Flaw::IgnoresMemory => report.yours = DurableMark::default(),
            _ => {}
        }
        let disk = self.disk(own);
        let recorded = disk.recorded(member).map(start);
        rule::check_report(member as u64, &disk.incarnations(), recorded, disk, &report)
    }

    /// Runs a handshake, and returns whether both sides accept.
    fn handshake(
        &mut self,
        dialer: usize,
        listener: usize,
        reachable: &[usize],
        flaw: Flaw,
    ) -> Result<bool, &'static str> {
        let incumbent =
            |index: &usize| ((index % MEMBERS) as u64, start(self.disk(*index).incarnation()));
        let answering: BTreeMap<u64, Incarnation> = reachable.iter().map(incumbent).collect();
        let recorded = |member| Some((member as u64, start(self.disk(dialer).recorded(member)?)));
        let members = if flaw == Flaw::IgnoresKnownStarts { 0 } else { MEMBERS };
        let known: Vec<_> = (0..members).filter_map(recorded).collect();
        let (member, process) = incumbent(&dialer);
        let may_act =
            flaw == Flaw::IgnoresIncumbent || rule::may_act(member, process, &known, &answering);
        let at_listener = self.check(listener, dialer, flaw);
        let at_dialer = self.check(dialer, listener, flaw);
        if at_listener == Err(Contradiction::Diverged) {
            return Ok(false);
        }
        if at_listener.is_err() && (reachable.contains(&dialer) || flaw == Flaw::ExitsOnAnyReport) {
            self.exit(listener, flaw)?;
        }
        if matches!(at_dialer, Err(Contradiction::RolledBack(_))) {
            self.exit(dialer, flaw)?;
        }
        let is_accepted = may_act && at_listener.is_ok() && at_dialer.is_ok();
        if is_accepted {
            self.remember_each_other(dialer, listener);
        }
        Ok(is_accepted)
    }

    fn remember_each_other(&mut self, a: usize, b: usize) {
        for (own, peer) in [(a, b), (b, a)] {
            let (vote, log) = self.disk(peer).position();
            let seen = &mut self.machines[own].seen[peer % MEMBERS];
            *seen = (seen.0.max(vote), seen.1.max(log));
        }
    }

    /// Commits an entry, if Raft lets `leader` win the vote of `follower`.
    fn commit(mut self, leader: usize, follower: usize) -> Result<Option<Self>, &'static str> {
        let own = self.disk(leader);
        let theirs = self.disk(follower);
        if self.commits_left == 0 || own.position().1 < theirs.position().1 {
            return Ok(None);
        }
        let member = |machine: usize| u8::try_from(machine % MEMBERS).unwrap();
        let stays_leader = self.machines[leader].is_leader && theirs.vote <= own.vote;
        let next_term = own.vote.0.max(theirs.vote.0) + 1;
        let leadership = if stays_leader { own.vote } else { (next_term, member(leader)) };
        let records =
            [leader, follower].map(|index| (member(index), self.disk(index).incarnation()));
        let log = [&own.log[..], &[Entry { leadership, records }]].concat();
        if leader.min(follower) < MEMBERS {
            if !log.starts_with(&self.history) {
                return Err("two holders");
            }
            self.history.clone_from(&log);
        }
        for machine in [leader, follower] {
            self.machines[machine].is_leader = machine == leader;
            let disk = self.disk_mut(machine);
            (disk.vote, disk.log) = (leadership, log.clone());
        }
        self.remember_each_other(leader, follower);
        self.commits_left -= 1;
        Ok(Some(self))
    }

    /// Returns each set of processes that a listener may find at the members' addresses.
    fn partitions(&self, dialer: usize, listener: usize) -> Vec<Vec<usize>> {
        if listener >= MEMBERS {
            return vec![vec![listener, dialer]];
        }
        let others =
            (0..MEMBERS).filter(|other| *other != listener && self.machines[*other].is_running);
        let mut sets = vec![vec![listener]];
        for other in others {
            let with_other: Vec<_> = sets.iter().map(|set| [&set[..], &[other]].concat()).collect();
            // A link between two production nodes works in both directions.
            if other == dialer {
                sets.clear();
            }
            sets.extend(with_other);
        }
        sets
    }

    fn connections(&self, flaw: Flaw, next: &mut Vec<Self>) -> Result<(), &'static str> {
        let running = || (0..MACHINES).filter(|index| self.machines[*index].is_running);
        for (dialer, listener) in running().flat_map(|a| running().map(move |b| (a, b))) {
            // Production does not know the addresses of the clones.
            if dialer % MEMBERS == listener % MEMBERS || (dialer < MEMBERS && listener >= MEMBERS) {
                continue;
            }
            for reachable in self.partitions(dialer, listener) {
                if flaw != Flaw::Undetectable && self.is_undetectable(dialer, listener, &reachable)
                {
                    continue;
                }
                let mut world = self.clone();
                if world.handshake(dialer, listener, &reachable, flaw)? {
                    next.extend(world.clone().commit(dialer, listener)?);
                }
                next.push(world);
            }
        }
        Ok(())
    }

    fn operator_actions(&self, next: &mut Vec<Self>) {
        let mut change = |change: &dyn Fn(&mut Self)| {
            let mut world = self.clone();
            change(&mut world);
            next.push(world);
        };
        for (index, machine) in self.machines.iter().enumerate() {
            if machine.disk.is_none() && self.may_clone {
                change(&|world| {
                    world.machines[index].disk = Some(self.disk(index % MEMBERS).clone());
                    world.start(index);
                });
            }
            if machine.disk.is_some() && self.restarts_left > 0 {
                change(&|world| {
                    world.restarts_left -= 1;
                    world.start(index);
                });
            }
            // Without clones, the two followers are interchangeable.
            if index < MEMBERS && self.may_revert && (self.may_clone || index != 1) {
                change(&|world| {
                    (world.image, world.may_revert) =
                        (Some((index, self.disk(index).clone())), false);
                });
            }
        }
        if let Some((index, image)) = &self.image {
            change(&|world| {
                let has_lost = image.position() != self.disk(*index).position();
                (world.image, world.reverted) = (None, Some((*index, has_lost, false)));
                world.machines[*index].disk = Some(image.clone());
                world.start(*index);
            });
        }
    }

    /// Visits all reachable states. Returns their number, or the first violated property.
    fn explore(self, flaw: Flaw) -> Result<usize, &'static str> {
        let mut visited = HashSet::from([self.clone()]);
        let mut queue = VecDeque::from([self]);
        while let Some(world) = queue.pop_front() {
            let mut next = Vec::new();
            world.connections(flaw, &mut next)?;
            world.operator_actions(&mut next);
            for successor in next {
                // Most successors are known already, so they are not cloned.
                if successor != world && !visited.contains(&successor) {
                    visited.insert(successor.clone());
                    queue.push_back(successor);
                }
            }
        }
        Ok(visited.len())
    }
}

/// `OARLOCK_MODEL=COMMITS,RESTARTS` raises the bounds. `just long verification` runs that in a
/// release build.
#[test]
#[ignore = "slow: enumerates every state"]
fn rule_allows_no_second_holder_and_no_exit_of_a_healthy_node() {
    let worlds = match std::env::var("OARLOCK_MODEL") {
        Ok(bounds) => {
            let (commits, restarts) =
                bounds.split_once(',').expect("OARLOCK_MODEL is COMMITS,RESTARTS");
            vec![World::new(commits.parse().unwrap(), restarts.parse().unwrap(), true, true)]
        }
        Err(_) => vec![
            World::new(3, 0, true, false),
            World::new(2, 1, false, true),
            World::new(1, 0, true, true),
        ],
    };
    for world in worlds {
        let states = world.explore(Flaw::None);
        println!("states: {states:?}");
        assert!(states.is_ok_and(|states| states > 1_000), "{states:?}");
    }
}

#[test]
#[ignore = "slow: enumerates the states of each weakened rule"]
fn search_finds_a_violation_when_any_part_of_the_rule_is_missing() {
    let clones = World::new(3, 0, true, false);
    let revert = World::new(2, 1, false, true);
    for (flaw, world) in [
        (Flaw::ExitsOnAnyReport, &clones),
        (Flaw::IgnoresIncumbent, &clones),
        (Flaw::IgnoresHistory, &clones),
        (Flaw::ComparesOnlyIncarnations, &clones),
        (Flaw::IgnoresKnownStarts, &clones),
        (Flaw::IgnoresMemory, &revert),
        (Flaw::ForgetsRejection, &revert),
        (Flaw::Undetectable, &revert),
    ] {
        assert!(world.clone().explore(flaw).is_err(), "{flaw:?}");
    }
}
