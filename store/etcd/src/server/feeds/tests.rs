use super::*;
use crate::proto::WatchResponse;
use futures::FutureExt;
use luthier_env::Rng;
use luthier_store::{Command, Put, StateMachine, Txn, WatchRequest};
use prost::Message;

struct Server {
    machine: StateMachine,
    feeds: Arc<Feeds>,
}

impl Server {
    fn new() -> Self {
        Self {
            machine: StateMachine::default(),
            feeds: Feeds::new(&Env::simulated(1), InflightBudget::new(1 << 30)),
        }
    }

    fn put(&self, size: usize) -> Revision {
        let put = Txn::new().then(Put::new("k", vec![0; size]));
        self.machine.apply(&Command::Txn(put)).unwrap();
        self.machine.status().revision
    }

    fn read(&self, after: Revision) -> Reader {
        let own = self
            .machine
            .watch(WatchRequest::new("k").with_after(after).with_progress());
        self.feeds.read(&Topic::default(), after, own.unwrap())
    }

    /// Checks that the next item follows `seen`, and returns whether the reader was dropped.
    fn follow(&self, (reader, seen): &mut (Reader, Revision)) -> bool {
        match reader.next().now_or_never().map(Option::unwrap) {
            Some(Item::Events(last, events)) => {
                for event in WatchResponse::decode(&events[..]).unwrap().events {
                    *seen = seen.next();
                    assert_eq!(event.kv.unwrap().mod_revision as u64, seen.0);
                }
                assert_eq!(last, *seen);
            }
            Some(Item::Progress(at)) => assert_eq!(at, *seen),
            Some(Item::Dropped(at)) => {
                assert_eq!(at, *seen);
                *reader = self.read(at);
                return true;
            }
            Some(Item::Failed(e)) => panic!("{e}"),
            None => {}
        }
        false
    }
}

#[test]
fn readers_of_any_speed_see_each_revision_once_and_free_all_buffers() {
    let mut dropped = 0;
    for seed in 0..10 {
        let server = Server::new();
        let mut rng = Rng::new(seed);
        let mut now = server.put(1);
        let mut readers: Vec<_> = (0..8).map(|_| (server.read(now), now)).collect();
        for _ in 0..2000 {
            // Each reader is polled half as often as the previous one.
            let reader = &mut readers[rng.next_u64().trailing_zeros().min(7) as usize];
            match rng.below(100) {
                0..20 => now = server.put(rng.below(200_000) as usize),
                20..23 => server.machine.progress(),
                23 => {
                    let after = Revision((now.0 + 2).saturating_sub(rng.below(6)).max(1));
                    *reader = (server.read(after), after);
                }
                _ => dropped += u32::from(server.follow(reader)),
            }
        }
        for reader in &mut readers {
            for _ in 0..1000 {
                server.follow(reader);
            }
            assert!(reader.1 >= now, "seed {seed}");
        }
        drop(readers);
        assert_eq!(server.feeds.bytes.load(Ordering::Relaxed), 0);
        assert!(lock(&server.feeds.open).is_empty());
    }
    assert!(dropped > 0, "no reader was slow enough to be dropped");
}

#[test]
fn compaction_fails_only_readers_behind_it() {
    let server = Server::new();
    let mut old = server.read(server.put(1));
    let now = server.put(1);
    server.machine.apply(&Command::Compact(now)).unwrap();
    let mut new = (server.read(now), now);
    let next = server.put(1);
    assert!(server.follow(&mut new));
    server.follow(&mut new);
    assert_eq!(new.1, next);
    assert!(matches!(
        old.next().now_or_never(),
        Some(Some(Item::Failed(_)))
    ));
}

#[tokio::test(start_paused = true)]
async fn feed_pauses_only_with_many_readers_and_consecutive_changes() {
    for (count, millis) in [(19, 0), (100, 10), (1000, 20)] {
        let server = Server::new();
        let mut readers: Vec<_> = (0..count).map(|_| server.read(Revision(1))).collect();
        for waited in [0, millis] {
            let revision = server.put(1);
            for reader in &mut readers {
                assert!(matches!(reader.next().await, Some(Item::Events(at, _)) if at == revision));
            }
            assert_eq!(server.feeds.env.now().0, Duration::from_millis(waited));
        }
        server.machine.progress();
        server.feeds.flush();
        assert!(matches!(
            readers[0].next().now_or_never(),
            Some(Some(Item::Progress(_)))
        ));
    }
}
