//! Watchers that go from member to member, and resume where they were.

use super::{World, clients::KEYS, millis_below};
use crate::{
    RaftStore,
    testing::history::{Observation, WatchHistory},
};
use futures::StreamExt;
use luthier_env::Rng;
use luthier_store::{ErrorKind, KeyRange, Result, Revision, Store, WatchRequest};
use std::{sync::Arc, time::Duration};

struct Watcher {
    world: Arc<World>,
    number: usize,
    request: WatchRequest,
    chance: Rng,
}

impl World {
    pub(super) fn start_watchers(self: &Arc<Self>) {
        let requests = [
            WatchRequest::new(KeyRange::all())
                .with_prev()
                .with_progress(),
            WatchRequest::new(KeyRange::all()).with_progress(),
            WatchRequest::new(KEYS[2]).with_prev(),
            WatchRequest::new(KeyRange::Between(KEYS[3].into(), KEYS[5].into())).with_progress(),
        ];
        for (number, request) in requests.into_iter().enumerate() {
            let (name, request) = (format!("watcher {number}"), request.with_after(Revision(1)));
            self.state().watched.push(Revision(1));
            self.state()
                .history
                .watched
                .push(WatchHistory::new(&name, request.clone()));
            let watcher = Watcher {
                world: self.clone(),
                number,
                request,
                chance: self.env.rng(&name),
            };
            self.env.spawn(name, watcher.run()).detach();
        }
    }
}

impl Watcher {
    async fn run(mut self) {
        let env = self.world.env.clone();
        loop {
            let (_, store) = self.world.any_store(&mut self.chance).await;
            let stay = millis_below(&mut self.chance, 3000);
            let _ = env.timeout(stay, self.visit(store)).await;
            env.sleep(Duration::from_millis(1)).await;
        }
    }

    async fn visit(&mut self, store: Arc<RaftStore>) {
        if let Err(e) = self.follow(&store).await
            && let ErrorKind::Compacted { oldest } = e.kind()
        {
            self.saw(Observation::Compacted(*oldest, *oldest), *oldest);
        }
    }

    async fn follow(&mut self, store: &Arc<RaftStore>) -> Result<()> {
        let mut stream = store.watch(self.request.clone()).await?;
        if let Some(planted) = self.world.setup.planted {
            stream = planted.watch(stream, store.clone());
        }
        for _ in 0..=self.chance.below(100) {
            match self.chance.below(100) {
                0..4 => store.progress().await?,
                // a slow reader, which compactions overtake
                4 if self.number > 0 => {
                    let pause = millis_below(&mut self.chance, 1000);
                    self.world.env.sleep(pause).await;
                }
                _ => {}
            }
            let Some(changes) = stream.next().await.transpose()? else {
                break;
            };
            let revision = changes.revision;
            self.saw(Observation::Changes(changes), revision);
        }
        Ok(())
    }

    fn saw(&mut self, seen: Observation, revision: Revision) {
        self.request.after = Some(revision);
        self.world.state().watched[self.number] = revision;
        self.world
            .record(|history, at| history.watched[self.number].seen.push((at, seen)));
    }
}
