//! A whole member, given letters that are made by hand or by the fuzzer.

use super::*;
use crate::{
    Options, RaftStore, SnapshotMetadata,
    letter::{Piece, Received, Welcome},
    tcp,
};
use luthier_env::{Env, MemoryDisk};
use luthier_fuzz::{fuzz, in_virtual_time};
use luthier_store::{Command, Put, State, StoreExt, Txn};
use std::{
    sync::{Mutex, OnceLock},
    time::Duration,
};

const CLUSTER: u64 = 7;

#[derive(Debug, Default)]
struct Tap {
    inbox: OnceLock<Inbox>,
    sent: Mutex<Vec<PeerMessage>>,
}

impl Transport for Tap {
    fn open(&self, inbox: Inbox) {
        self.inbox.set(inbox).unwrap();
    }
    fn send(&self, _: &Peer, letter: PeerMessage) {
        self.sent.lock().unwrap().push(letter);
    }
}

/// What member 1, which leads alone, sends when it is given these letters, and whether it then has the key of [`snapshot`].
async fn reaction(letters: Vec<PeerMessage>) -> (Vec<PeerMessage>, bool) {
    let (env, tap) = (Env::simulated(1), Arc::new(Tap::default()));
    let options = Options::default()
        .with_log(8 << 10, 32 << 10)
        .with_cluster(CLUSTER);
    let network = Network::new(tap.clone(), "1");
    let store = RaftStore::open_member(&env, Arc::new(MemoryDisk::new()), options, network)
        .await
        .unwrap();
    store.put("own", "").await.unwrap();
    for letter in letters {
        tap.inbox.get().unwrap().deliver(letter);
        env.sleep(Duration::from_millis(30)).await;
    }
    let read = luthier_store::RangeRequest::new("sent").with_stale();
    let found = luthier_store::Store::range(&store, read).await.unwrap();
    (
        std::mem::take(&mut tap.sent.lock().unwrap()),
        !found.kvs.is_empty(),
    )
}

fn peer(id: u64) -> Peer {
    Peer {
        id,
        address: id.to_string(),
        ..Peer::default()
    }
}

fn letter(to: u64) -> PeerMessage {
    PeerMessage {
        cluster: CLUSTER,
        ..PeerMessage::new(2, to)
    }
}

fn question(from: u64) -> PeerMessage {
    PeerMessage {
        join: Some(peer(from).into()),
        ..PeerMessage::new(from, 0)
    }
}

/// A later state, from member 2.
fn snapshot(to: u64) -> Vec<PeerMessage> {
    let mut state = State::new();
    state
        .apply(&Command::Txn(Txn::new().then(Put::new("sent", "v"))))
        .unwrap();
    let place = SnapshotMetadata {
        index: 50,
        term: 5,
        voters: vec![1, 2],
        peers: vec![peer(1), peer(2)],
        ..SnapshotMetadata::default()
    };
    let piece = |(number, data)| PeerMessage {
        piece: Some(
            Piece {
                term: 5,
                place: Some(place.clone()),
                number,
                data,
            }
            .into(),
        ),
        ..letter(to)
    };
    (0..)
        .zip(state.save().chain([bytes::Bytes::new()]))
        .map(piece)
        .collect()
}

#[tokio::test(start_paused = true)]
async fn a_member_does_not_answer_its_own_question_to_join() {
    assert_eq!(reaction(vec![question(2)]).await.0.len(), 1);
    assert_eq!(reaction(vec![question(1)]).await.0, []);
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_for_a_former_member_at_this_address_is_dropped() {
    assert!(reaction(snapshot(1)).await.1);
    assert!(!reaction(snapshot(9)).await.1);
}

#[tokio::test(start_paused = true)]
async fn a_late_request_to_join_does_not_remove_the_successor_of_its_sender() {
    let join = |id, peers| PeerMessage {
        cluster: CLUSTER,
        join: Some(Peer { id, ..peer(2) }.into()),
        welcome: Some(Welcome { peers }),
        ..question(id)
    };
    let replaces = async |known| {
        let letters = [vec![join(2, vec![])], vec![join(3, known); 3]].concat();
        let (sent, _) = reaction(letters).await;
        sent.iter()
            .flat_map(|l| &l.welcome)
            .flat_map(|w| &w.peers)
            .any(|p| p.id == 3)
    };
    assert!(replaces(vec![peer(2)]).await);
    assert!(!replaces(vec![]).await);
}

#[tokio::test(start_paused = true)]
async fn a_transfer_that_begins_again_goes_on_with_what_has_arrived() {
    let tap = Arc::new(Tap::default());
    let parcel = crate::transfer::Parcel {
        network: Network::new(tap.clone(), "1"),
        cluster: CLUSTER,
        from: 1,
        to: peer(2),
        term: 1,
        place: SnapshotMetadata::first(1),
    };
    let (answer, answers) = tokio::sync::mpsc::channel(4);
    // it has both pieces, and lacks the end
    for (next, done) in [(2, false), (2, false), (0, true)] {
        answer
            .try_send(Received {
                next,
                done,
                ..Received::default()
            })
            .unwrap();
    }
    let pieces = futures::stream::iter(["a", "b"].map(|piece| Ok(piece.into())));
    assert!(
        parcel
            .send(Env::simulated(1), Box::pin(pieces), answers)
            .await
    );
    let sent = tap.sent.lock().unwrap();
    assert!(
        sent.iter()
            .map(|l| l.piece.as_ref().unwrap().number)
            .eq(0..3)
    );
}

/// An input is what comes over a connection of a peer, inside TLS.
#[test]
fn fuzz_peers() {
    let joining = vec![
        question(2),
        PeerMessage {
            cluster: CLUSTER,
            ..question(2)
        },
        PeerMessage {
            welcome: Some(Welcome {
                peers: vec![peer(3)],
            }),
            received: Some(Received {
                term: 2,
                index: 4,
                next: 1,
                done: true,
            }),
            removed: Some(1),
            ..letter(1)
        },
    ];
    let frame =
        |l: &PeerMessage| [&(l.encode().len() as u32).to_le_bytes(), &l.encode()[..]].concat();
    let seeds = [joining, snapshot(1)].map(|all| all.iter().flat_map(frame).collect());
    fuzz("peer", seeds.into(), |mut bytes| {
        in_virtual_time(async {
            let mut letters = vec![];
            while let Some(frame) = tcp::read(&mut bytes).await? {
                letters.push(PeerMessage::decode(frame).map_err(std::io::Error::other)?);
            }
            let (sent, installed) = reaction(letters).await;
            std::io::Result::Ok(format!("{installed} {}", ".".repeat(sent.len())))
        })
    });
}
