use super::*;
use std::collections::{BTreeMap, BTreeSet};

/// Three members that exchange letters over a network which loses some of them, all from one seed.
struct Members {
    nodes: BTreeMap<u64, Node>,
    network: Vec<PeerMessage>,
    applied: BTreeMap<u64, Vec<Bytes>>,
    answered: BTreeSet<u64>,
    readable: BTreeSet<u64>,
    chance: Rng,
    loss: u64,
    /// Where all began, and what each has written since.
    origin: SnapshotMetadata,
    disks: BTreeMap<u64, Vec<WalRecord>>,
    /// In so many steps of a hundred, a member crashes after it has sent its letters.
    crashes: u64,
}

fn node(id: u64, place: &SnapshotMetadata, chance: Rng) -> Node {
    Node::new(id, place.clone(), Entries::after(place), 1 << 20, chance).expect("new")
}

fn three() -> SnapshotMetadata {
    SnapshotMetadata {
        voters: vec![1, 2, 3],
        ..SnapshotMetadata::first(1)
    }
}

impl Members {
    fn new(seed: u64) -> Self {
        Self::at(three(), seed)
    }

    fn at(origin: SnapshotMetadata, seed: u64) -> Self {
        let node = |&id: &u64| (id, node(id, &origin, Rng::new(seed).fork(&id.to_string())));
        Self {
            nodes: origin.voters.iter().map(node).collect(),
            origin,
            disks: BTreeMap::new(),
            crashes: 0,
            network: vec![],
            applied: (1..=3).map(|id| (id, vec![])).collect(),
            answered: BTreeSet::new(),
            readable: BTreeSet::new(),
            chance: Rng::new(seed),
            loss: 0,
        }
    }

    fn step(&mut self, id: u64, input: Input) {
        let mut inputs = vec![input];
        loop {
            let Some(node) = self.nodes.get_mut(&id) else {
                return; // the answer to a forged letter
            };
            let out = node.step(inputs.drain(..));
            self.network.extend(out.letters);
            if self.crashes > 0 && self.chance.below(100) < self.crashes {
                return self.restart(id);
            }
            if let Some((number, batch)) = out.write {
                self.disks.entry(id).or_default().push(batch);
                inputs.push(Input::Written(number));
            }
            self.network.extend(out.replies);
            if out.removed {
                self.nodes.remove(&id);
            }
            for (ticket, command) in out.committed {
                self.answered.extend(ticket);
                self.applied.get_mut(&id).expect("a member").push(command);
            }
            self.readable.extend(out.readable);
            if out.idle {
                return;
            }
        }
    }

    fn restart(&mut self, id: u64) {
        let mut entries = Entries::after(&self.origin);
        for batch in self.disks.entry(id).or_default() {
            entries.restore(batch.clone(), false).unwrap();
        }
        entries.life = self.nodes[&id].hard().life + 1;
        let chance = Rng::new(self.chance.next_u64());
        self.nodes.insert(
            id,
            Node::new(id, self.origin.clone(), entries, 1 << 20, chance).unwrap(),
        );
    }

    /// A tick: everybody's clock, and what is on the way in any order, some of it twice.
    fn tick(&mut self) {
        for id in 1..=3 {
            self.step(id, Input::Tick);
        }
        for _ in 0..200 {
            if self.network.is_empty() {
                return;
            }
            let next = self.chance.below(self.network.len() as u64) as usize;
            let mut letter = self.network.swap_remove(next);
            letter.cluster = 1;
            let Ok(letter) = PeerMessage::decode(letter.encode()) else {
                continue; // only what was confused is refused: other tests count what arrives
            };
            if self.chance.below(100) < self.loss {
                self.network.push(letter.clone());
            }
            if self.chance.below(100) >= self.loss {
                self.step(letter.to, Input::Letter(Box::new(letter)));
            }
        }
    }
}

/// What the members applied in some 30 s of a network that loses and repeats a tenth of all letters, and then none.
fn history(seed: u64) -> Vec<Bytes> {
    let mut m = Members::new(seed);
    m.loss = 10;
    for ticket in 1..=200 {
        let at = m.chance.below(3) + 1;
        m.step(at, Input::Propose(ticket, ticket.to_string().into()));
        if ticket % 20 == 0 {
            m.step(at, Input::Read(ticket));
        }
        m.tick();
    }
    m.loss = 0;
    for _ in 0..100 {
        m.tick();
    }
    let one = &m.applied[&1];
    assert!(
        m.applied.values().all(|a| a == one),
        "seed {seed}: they differ"
    );
    let distinct: BTreeSet<_> = one.iter().collect();
    assert_eq!(distinct.len(), one.len(), "seed {seed}: applied twice");
    assert_eq!(m.answered.len(), 200, "seed {seed}");
    assert_eq!(distinct.len(), 200, "seed {seed}");
    assert_eq!(m.readable.len(), 10, "seed {seed}");
    one.clone()
}

#[test]
fn whoever_is_asked_a_command_is_applied_once_and_in_one_order() {
    let histories: BTreeSet<_> = (0..8).map(history).collect();
    assert!(histories.len() > 1, "seeds differ");
}

#[test]
fn the_last_voter_goes_on_whenever_it_crashes_in_the_removal_of_the_other() {
    let stuck = |seed: &u64| {
        let mut m = Members::at(
            SnapshotMetadata {
                voters: vec![1, 2],
                ..three()
            },
            *seed,
        );
        (m.loss, m.crashes) = (10, 3);
        for ticket in 1..20_000 {
            if ticket % 10 == 0 {
                m.step(1, Input::Remove(ticket, 2));
            }
            m.tick();
            if m.nodes.len() == 1 || m.nodes[&1].alone() {
                break;
            }
        }
        m.nodes.remove(&2);
        m.crashes = 0;
        m.restart(1);
        (0..3 * ELECTION).for_each(|_| m.tick());
        !m.nodes[&1].leads()
    };
    assert_eq!((0..500).filter(stuck).count(), 0);
}

#[test]
fn a_proposal_that_is_told_again_and_again_is_appended_once() {
    let mut m = Members::new(1);
    m.step(1, Input::Campaign);
    m.tick();
    m.step(2, Input::Propose(1, "x".into()));
    let forward = m.network.pop().expect("to the leader");
    for _before_and_after_its_commit in 0..2 {
        for _ in 0..3 {
            m.step(1, Input::Letter(Box::new(forward.clone())));
        }
        m.tick();
    }
    let written = m.disks[&1].iter().flat_map(|batch| &batch.entries);
    assert_eq!(written.filter(|e| e.data == "x").count(), 1);
    assert_eq!(m.applied[&2], ["x"]);
}

#[test]
fn a_seed_gives_one_history() {
    assert_eq!(history(3), history(3));
}

#[test]
fn one_member_leads_at_once_and_commits_what_it_has_written() {
    let mut node = node(1, &SnapshotMetadata::first(1), Rng::new(1));
    assert!(node.alone());
    let out = node.step([Input::Campaign, Input::Read(5)]);
    let (number, _) = out.write.expect("its vote and first entry");
    assert!(node.leads() && out.readable.is_empty());
    let out = node.step([Input::Written(number), Input::Propose(7, "x".into())]);
    assert_eq!(out.readable, [5], "all before it is applied");
    let (number, batch) = out.write.expect("the proposal");
    assert_eq!(batch.entries[0].data, "x");
    assert!(out.committed.is_empty(), "it does not last yet");
    let out = node.step([Input::Written(number)]);
    assert_eq!(out.committed, [(Some(7), Bytes::from("x"))]);
}

/// One in so many letters is changed: it comes from a member that is broken, or that lies.
fn confuse(letter: &mut PeerMessage, chance: &mut Rng) {
    let Some(raft) = &mut letter.raft else { return };
    let kinds = [3, 4, 5, 6, 8, 9, 14, 15, 16, 17, 18, 7, 2, 99];
    let figure = match chance.below(4) {
        0 => chance.next_u64(),
        1 => 0,
        _ => chance.below(40),
    };
    match chance.below(9) {
        0 => raft.kind = kinds[chance.below(14) as usize],
        1 => raft.term = figure,
        2 => raft.log_term = figure,
        3 => raft.index = figure,
        4 => raft.commit = figure,
        5 => raft.reject_hint = figure,
        6 => raft.reject = !raft.reject,
        7 => raft.entries.truncate(figure as usize),
        _ => raft.entries.iter_mut().for_each(|e| e.term = figure),
    }
}

#[test]
fn no_member_makes_another_panic() {
    for seed in 0..300 {
        let mut m = Members::new(seed);
        let mut chance = Rng::new(seed).fork("liar");
        for ticket in 1..=60 {
            let at = chance.below(3) + 1;
            m.step(at, Input::Propose(ticket, "x".into()));
            for letter in &mut m.network {
                if chance.below(30) == 0 {
                    confuse(letter, &mut chance);
                }
            }
            m.tick();
        }
    }
}

#[test]
fn fuzz_letters() {
    // Members after an election, a write, a read and a change, and the letters that this took.
    let busy = || {
        let (mut m, mut sent) = (Members::new(1), vec![]);
        let peer = Peer {
            id: 3,
            address: "c".into(),
            ..Peer::default()
        };
        m.step(1, Input::Campaign);
        for input in [
            Input::Propose(1, "x".into()),
            Input::Read(2),
            Input::Add(3, peer),
        ] {
            m.step(2, input);
        }
        while !m.network.is_empty() {
            let letter = PeerMessage {
                cluster: 1,
                ..m.network.remove(0)
            };
            sent.push(letter.encode().to_vec());
            m.step(letter.to, Input::Letter(Box::new(letter)));
        }
        m.step(1, Input::Propose(4, "y".into()));
        (m, sent)
    };
    luthier_fuzz::fuzz("letter", busy().1, |bytes| -> Result<_> {
        let letter = PeerMessage::decode(Bytes::copy_from_slice(bytes))?;
        let (mut m, kind) = (busy().0, letter.raft.as_ref().and_then(|r| r.kind()));
        m.step(letter.to.clamp(1, 3), Input::Letter(Box::new(letter)));
        m.tick();
        m.tick();
        Ok(format!("{kind:?}"))
    });
}

#[test]
fn a_leader_that_has_just_been_deposed_sends_no_snapshot() {
    // member 3 answers for the first time when the entries that it needs are gone
    let reaction = |deposed: bool| {
        let mut m = Members::new(1);
        m.nodes.remove(&3);
        m.nodes.get_mut(&1).unwrap().kept = 0;
        m.step(1, Input::Campaign);
        m.step(1, Input::Propose(1, "x".into()));
        m.tick();
        let leader = m.nodes.get_mut(&1).unwrap();
        let letter = |msg_type, from, term| {
            Input::Letter(Box::new(PeerMessage::of_raft(Message {
                msg_type,
                from,
                to: 1,
                term,
                ..Message::default()
            })))
        };
        let mut inputs = vec![letter(MessageType::MsgHeartbeatResponse, 3, leader.term())];
        inputs.extend(deposed.then(|| letter(MessageType::MsgHeartbeat, 2, leader.term() + 1)));
        leader.step(inputs)
    };
    assert_eq!(reaction(false).behind.len(), 1);
    let out = reaction(true);
    assert!(out.behind.is_empty());
    assert!(
        out.letters.iter().chain(&out.replies).all(|l| l.to == 2),
        "{out:?}"
    );
}

/// The raft library takes the confirmation of one read for that of all which were asked before.
#[test]
fn a_late_confirmation_of_a_repeated_read_confirms_no_newer_one() {
    let mut m = Members::new(1);
    m.step(1, Input::Campaign);
    m.tick();
    m.step(2, Input::Read(1));
    let mut to_leader = vec![];
    while let Some(letter) = m.network.pop() {
        to_leader.extend((letter.to == 1).then(|| letter.clone()));
        m.step(letter.to, Input::Letter(Box::new(letter)));
    }
    // from here on the leader reaches nobody, and may be deposed; it hears the old letters again
    m.step(1, Input::Read(2));
    for letter in to_leader {
        m.step(1, Input::Letter(Box::new(letter)));
    }
    assert_eq!(m.readable, [1].into());
}
