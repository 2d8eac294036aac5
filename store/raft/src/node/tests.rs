use super::*;
use std::collections::{BTreeMap, BTreeSet};

/// Three nodes on a lossy network, driven by one seed.
struct TestCluster {
    nodes: BTreeMap<u64, Node>,
    network: Vec<PeerMessage>,
    applied: BTreeMap<u64, Vec<Bytes>>,
    answered: BTreeSet<u64>,
    readable: BTreeSet<u64>,
    rng: Rng,
    loss: u64,
    /// The initial metadata. `disks` has the records that each member has written since.
    origin: SnapshotMetadata,
    disks: BTreeMap<u64, Vec<WalRecord>>,
    /// The percentage of steps in which a member crashes after sending its messages.
    crashes: u64,
}

fn node(id: u64, metadata: &SnapshotMetadata, rng: Rng) -> Node {
    Node::new(id, metadata.clone(), Entries::after(metadata), 1 << 20, rng)
        .expect("failed to create the node")
}

fn three() -> SnapshotMetadata {
    SnapshotMetadata {
        voters: vec![1, 2, 3],
        ..SnapshotMetadata::first(1)
    }
}

impl TestCluster {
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
            rng: Rng::new(seed),
            loss: 0,
        }
    }

    fn step(&mut self, id: u64, input: Input) {
        let mut inputs = vec![input];
        loop {
            let Some(node) = self.nodes.get_mut(&id) else {
                return; // the response to a forged message
            };
            let out = node.step(inputs.drain(..));
            self.network.extend(out.letters);
            if self.crashes > 0 && self.rng.below(100) < self.crashes {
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
                self.applied
                    .get_mut(&id)
                    .expect("unknown member")
                    .push(command);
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
        entries.incarnation = self.nodes[&id].hard().life + 1;
        let rng = Rng::new(self.rng.next_u64());
        self.nodes.insert(
            id,
            Node::new(id, self.origin.clone(), entries, 1 << 20, rng).unwrap(),
        );
    }

    /// Ticks every node, then delivers the pending messages in random order, with losses and
    /// duplicates.
    fn tick(&mut self) {
        for id in 1..=3 {
            self.step(id, Input::Tick);
        }
        for _ in 0..200 {
            if self.network.is_empty() {
                return;
            }
            let next = self.rng.below(self.network.len() as u64) as usize;
            let mut message = self.network.swap_remove(next);
            message.cluster = 1;
            let Ok(message) = PeerMessage::decode(message.encode()) else {
                continue; // only corrupted messages fail to decode
            };
            if self.rng.below(100) < self.loss {
                self.network.push(message.clone());
            }
            if self.rng.below(100) >= self.loss {
                self.step(message.to, Input::Letter(Box::new(message)));
            }
        }
    }
}

/// Returns the commands applied in about 30 s, on a network that first loses and duplicates a tenth
/// of the messages and then none.
fn history(seed: u64) -> Vec<Bytes> {
    let mut m = TestCluster::new(seed);
    m.loss = 10;
    for ticket in 1..=200 {
        let at = m.rng.below(3) + 1;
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
        "seed {seed}: the members diverged"
    );
    let distinct: BTreeSet<_> = one.iter().collect();
    assert_eq!(distinct.len(), one.len(), "seed {seed}: applied twice");
    assert_eq!(m.answered.len(), 200, "seed {seed}");
    assert_eq!(distinct.len(), 200, "seed {seed}");
    assert_eq!(m.readable.len(), 10, "seed {seed}");
    one.clone()
}

#[test]
fn commands_are_applied_once_and_in_one_order_on_a_lossy_network() {
    let histories: BTreeSet<_> = (0..8).map(history).collect();
    assert!(histories.len() > 1, "all seeds gave the same history");
}

#[test]
fn the_last_voter_goes_on_whenever_it_crashes_in_the_removal_of_the_other() {
    let stuck = |seed: &u64| {
        let mut m = TestCluster::at(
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
        (0..3 * ELECTION_TICKS).for_each(|_| m.tick());
        !m.nodes[&1].leads()
    };
    assert_eq!((0..500).filter(stuck).count(), 0);
}

#[test]
fn resent_proposal_is_appended_once() {
    let mut m = TestCluster::new(1);
    m.step(1, Input::Campaign);
    m.tick();
    m.step(2, Input::Propose(1, "x".into()));
    let forward = m.network.pop().expect("the proposal was not forwarded");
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
fn same_seed_gives_the_same_history() {
    assert_eq!(history(3), history(3));
}

#[test]
fn single_member_leads_immediately_and_commits_after_the_write() {
    let mut node = node(1, &SnapshotMetadata::first(1), Rng::new(1));
    assert!(node.alone());
    let out = node.step([Input::Campaign, Input::Read(5)]);
    let (number, _) = out
        .write
        .expect("the vote and first entry were not written");
    assert!(node.leads() && out.readable.is_empty());
    let out = node.step([Input::Written(number), Input::Propose(7, "x".into())]);
    assert_eq!(out.readable, [5], "the read was not released");
    let (number, batch) = out.write.expect("the proposal was not written");
    assert_eq!(batch.entries[0].data, "x");
    assert!(out.committed.is_empty(), "committed before it was durable");
    let out = node.step([Input::Written(number)]);
    assert_eq!(out.committed, [(Some(7), Bytes::from("x"))]);
}

/// Changes one field of a Raft message, as a faulty or malicious member would.
fn corrupt(message: &mut PeerMessage, rng: &mut Rng) {
    let Some(raft) = &mut message.raft else {
        return;
    };
    let kinds = [3, 4, 5, 6, 8, 9, 14, 15, 16, 17, 18, 7, 2, 99];
    let value = match rng.below(4) {
        0 => rng.next_u64(),
        1 => 0,
        _ => rng.below(40),
    };
    match rng.below(9) {
        0 => raft.kind = kinds[rng.below(14) as usize],
        1 => raft.term = value,
        2 => raft.log_term = value,
        3 => raft.index = value,
        4 => raft.commit = value,
        5 => raft.reject_hint = value,
        6 => raft.reject = !raft.reject,
        7 => raft.entries.truncate(value as usize),
        _ => raft.entries.iter_mut().for_each(|e| e.term = value),
    }
}

#[test]
fn corrupted_messages_cause_no_panic() {
    for seed in 0..luthier_lab::few_or_all(30, 300) {
        let mut m = TestCluster::new(seed);
        let mut rng = Rng::new(seed).fork("liar");
        for ticket in 1..=60 {
            let at = rng.below(3) + 1;
            m.step(at, Input::Propose(ticket, "x".into()));
            for message in &mut m.network {
                if rng.below(30) == 0 {
                    corrupt(message, &mut rng);
                }
            }
            m.tick();
        }
    }
}

#[test]
fn fuzz_peer_messages() {
    // Returns a cluster after an election, a write, a read and a membership change, with the
    // messages that it exchanged.
    let busy = || {
        let mut m = TestCluster::new(1);
        let mut sent = vec![];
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
            let message = PeerMessage {
                cluster: 1,
                ..m.network.remove(0)
            };
            sent.push(message.encode().to_vec());
            m.step(message.to, Input::Letter(Box::new(message)));
        }
        m.step(1, Input::Propose(4, "y".into()));
        (m, sent)
    };
    luthier_fuzz::fuzz("letter", busy().1, |bytes| -> Result<_> {
        let message = PeerMessage::decode(Bytes::copy_from_slice(bytes))?;
        let mut m = busy().0;
        let kind = message.raft.as_ref().and_then(|r| r.kind());
        m.step(message.to.clamp(1, 3), Input::Letter(Box::new(message)));
        m.tick();
        m.tick();
        Ok(format!("{kind:?}"))
    });
}

#[test]
fn a_leader_that_has_just_been_deposed_sends_no_snapshot() {
    // Member 3 first responds after the entries that it needs have been dropped.
    let reaction = |deposed: bool| {
        let mut m = TestCluster::new(1);
        m.nodes.remove(&3);
        m.nodes.get_mut(&1).unwrap().retained_bytes = 0;
        m.step(1, Input::Campaign);
        m.step(1, Input::Propose(1, "x".into()));
        m.tick();
        let leader = m.nodes.get_mut(&1).unwrap();
        let message = |msg_type, from, term| {
            Input::Letter(Box::new(PeerMessage::from_raft(Message {
                msg_type,
                from,
                to: 1,
                term,
                ..Message::default()
            })))
        };
        let mut inputs = vec![message(MessageType::MsgHeartbeatResponse, 3, leader.term())];
        inputs.extend(deposed.then(|| message(MessageType::MsgHeartbeat, 2, leader.term() + 1)));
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

/// raft-rs treats the confirmation of one read as confirming all earlier reads.
#[test]
fn a_late_confirmation_of_a_repeated_read_confirms_no_newer_one() {
    let mut m = TestCluster::new(1);
    m.step(1, Input::Campaign);
    m.tick();
    m.step(2, Input::Read(1));
    let mut to_leader = vec![];
    while let Some(message) = m.network.pop() {
        to_leader.extend((message.to == 1).then(|| message.clone()));
        m.step(message.to, Input::Letter(Box::new(message)));
    }
    // The leader is now isolated and may have been deposed. It receives the old messages again.
    m.step(1, Input::Read(2));
    for message in to_leader {
        m.step(1, Input::Letter(Box::new(message)));
    }
    assert_eq!(m.readable, [1].into());
}
