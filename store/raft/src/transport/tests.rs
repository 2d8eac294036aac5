//! Tests of a whole member that receives crafted or fuzzed messages.

use super::*;
use crate::{
    Options, RaftStore, SnapshotMetadata,
    message::{MemberList, SnapshotAck, SnapshotChunk},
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
struct RecordingTransport {
    inbox: OnceLock<Inbox>,
    sent: Mutex<Vec<PeerMessage>>,
}

impl Transport for RecordingTransport {
    fn open(&self, inbox: Inbox) {
        self.inbox.set(inbox).unwrap();
    }
    fn send(&self, _: &Peer, message: PeerMessage) {
        self.sent.lock().unwrap().push(message);
    }
}

/// Delivers `messages` to a single-member cluster with ID 1. Returns the messages that it sends,
/// and whether it then has the key from [`snapshot`].
async fn reaction(messages: Vec<PeerMessage>) -> (Vec<PeerMessage>, bool) {
    let env = Env::simulated(1);
    let transport = Arc::new(RecordingTransport::default());
    let options = Options::default()
        .with_log(8 << 10, 32 << 10)
        .with_cluster(CLUSTER);
    let network = Network::new(transport.clone(), "1");
    let store = RaftStore::open_member(&env, Arc::new(MemoryDisk::new()), options, network)
        .await
        .unwrap();
    store.put("own", "").await.unwrap();
    for message in messages {
        transport.inbox.get().unwrap().deliver(message);
        env.sleep(Duration::from_millis(30)).await;
    }
    let read = luthier_store::RangeRequest::new("sent").with_stale();
    let found = luthier_store::Store::range(&store, read).await.unwrap();
    (
        std::mem::take(&mut transport.sent.lock().unwrap()),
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

fn message(to: u64) -> PeerMessage {
    PeerMessage {
        cluster: CLUSTER,
        ..PeerMessage::new(2, to)
    }
}

fn discovery_request(from: u64) -> PeerMessage {
    PeerMessage {
        join: Some(peer(from).into()),
        ..PeerMessage::new(from, 0)
    }
}

/// Returns the chunks of a newer snapshot from member 2.
fn snapshot(to: u64) -> Vec<PeerMessage> {
    let mut state = State::new();
    state
        .apply(&Command::Txn(Txn::new().then(Put::new("sent", "v"))))
        .unwrap();
    let metadata = SnapshotMetadata {
        index: 50,
        term: 5,
        voters: vec![1, 2],
        peers: vec![peer(1), peer(2)],
        ..SnapshotMetadata::default()
    };
    let chunk = |(number, data)| PeerMessage {
        chunk: Some(
            SnapshotChunk {
                term: 5,
                metadata: Some(metadata.clone()),
                number,
                data,
            }
            .into(),
        ),
        ..message(to)
    };
    (0..)
        .zip(state.save().chain([bytes::Bytes::new()]))
        .map(chunk)
        .collect()
}

#[tokio::test(start_paused = true)]
async fn a_member_does_not_answer_its_own_question_to_join() {
    assert_eq!(reaction(vec![discovery_request(2)]).await.0.len(), 1);
    assert_eq!(reaction(vec![discovery_request(1)]).await.0, []);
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
        member_list: Some(MemberList { peers }),
        ..discovery_request(id)
    };
    let replaces = async |known| {
        let messages = [vec![join(2, vec![])], vec![join(3, known); 3]].concat();
        let (sent, _) = reaction(messages).await;
        sent.iter()
            .flat_map(|l| &l.member_list)
            .flat_map(|w| &w.peers)
            .any(|p| p.id == 3)
    };
    assert!(replaces(vec![peer(2)]).await);
    assert!(!replaces(vec![]).await);
}

#[tokio::test(start_paused = true)]
async fn restarted_snapshot_transfer_continues_after_the_received_chunks() {
    let transport = Arc::new(RecordingTransport::default());
    let snapshot_transfer = crate::transfer::SnapshotTransfer {
        network: Network::new(transport.clone(), "1"),
        cluster: CLUSTER,
        from: 1,
        to: peer(2),
        term: 1,
        metadata: SnapshotMetadata::first(1),
    };
    let (reply, acks) = tokio::sync::mpsc::channel(4);
    // The recipient has both chunks, and lacks only the end marker.
    for (next, done) in [(2, false), (2, false), (0, true)] {
        reply
            .try_send(SnapshotAck {
                next,
                done,
                ..SnapshotAck::default()
            })
            .unwrap();
    }
    let chunks = futures::stream::iter(["a", "b"].map(|chunk| Ok(chunk.into())));
    assert!(
        snapshot_transfer
            .send(Env::simulated(1), Box::pin(chunks), acks)
            .await
    );
    let sent = transport.sent.lock().unwrap();
    assert!(
        sent.iter()
            .map(|l| l.chunk.as_ref().unwrap().number)
            .eq(0..3)
    );
}

/// The input is the byte stream of a peer connection, inside TLS.
#[test]
fn fuzz_peers() {
    let joining = vec![
        discovery_request(2),
        PeerMessage {
            cluster: CLUSTER,
            ..discovery_request(2)
        },
        PeerMessage {
            member_list: Some(MemberList {
                peers: vec![peer(3)],
            }),
            ack: Some(SnapshotAck {
                term: 2,
                index: 4,
                next: 1,
                done: true,
            }),
            removed: Some(1),
            ..message(1)
        },
    ];
    let frame =
        |l: &PeerMessage| [&(l.encode().len() as u32).to_le_bytes(), &l.encode()[..]].concat();
    let seeds = [joining, snapshot(1)].map(|all| all.iter().flat_map(frame).collect());
    fuzz("peer", seeds.into(), |mut bytes| {
        in_virtual_time(async {
            let mut messages = vec![];
            while let Some(frame) = tcp::read(&mut bytes).await? {
                messages.push(PeerMessage::decode(frame).map_err(std::io::Error::other)?);
            }
            let (sent, installed) = reaction(messages).await;
            std::io::Result::Ok(format!("{installed} {}", ".".repeat(sent.len())))
        })
    });
}
