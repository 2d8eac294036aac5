//! Watchers that move between members and resume from their last revision.

use super::{Sim, clients::KEYS, millis_below};
use crate::{
    RaftStore,
    testing::history::{Observation, WatchHistory},
};
use futures::StreamExt;
use luthier_env::Rng;
use luthier_store::{ErrorKind, KeyRange, Result, Revision, Store, WatchRequest};
use std::{sync::Arc, time::Duration};

struct Watcher {
    sim: Arc<Sim>,
    number: usize,
    request: WatchRequest,
    rng: Rng,
}

impl Sim {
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
                sim: self.clone(),
                number,
                request,
                rng: self.env.rng(&name),
            };
            self.env.spawn(name, watcher.run()).detach();
        }
    }
}

impl Watcher {
    async fn run(mut self) {
        let env = self.sim.env.clone();
        loop {
            let (_, store) = self.sim.any_store(&mut self.rng).await;
            let stay = millis_below(&mut self.rng, 3000);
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
        if let Some(injected_bug) = self.sim.setup.injected_bug {
            stream = injected_bug.watch(stream, store.clone());
        }
        for _ in 0..=self.rng.below(100) {
            match self.rng.below(100) {
                0..4 => store.progress().await?,
                // Simulate a slow reader that compactions overtake.
                4 if self.number > 0 => {
                    let pause = millis_below(&mut self.rng, 1000);
                    self.sim.env.sleep(pause).await;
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
        self.sim.state().watched[self.number] = revision;
        self.sim
            .record(|history, at| history.watched[self.number].seen.push((at, seen)));
    }
}
