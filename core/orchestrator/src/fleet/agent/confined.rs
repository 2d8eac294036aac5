//! A driver whose calls are polled off the runtime's threads, so that one which blocks stalls neither
//! the heartbeats nor other runs.

mod threads;

use crate::fleet::{
    driver::{Driver, DriverError},
    run::Run,
    stream::Stream,
    work::{Spec, State},
};
use async_trait::async_trait;
use futures::stream::BoxStream;
use luthier_env::{Env, lock};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};
use threads::Threads;
use tokio::sync::Notify;

/// The subject of `list`, which is no run's ID.
const ALL_RUNS: &str = "";
/// The time for a call that was dropped during a poll to end, if it does not block.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);

struct Confined<W> {
    env: Env,
    driver: Arc<dyn Driver<W>>,
    threads: Threads,
    /// Clients can repeat a call of `open` that blocks, and must not use up the threads of runs.
    stream_threads: Threads,
    claims: Arc<Claims>,
}

/// The subjects of the calls that exist. One that blocks outlasts its timeout.
#[derive(Default)]
struct Claims {
    subjects: Mutex<BTreeSet<String>>,
    released: Notify,
}

struct Claim {
    claims: Arc<Claims>,
    subject: String,
}

/// Confines `driver`, except in a simulation, which has no threads.
pub(super) fn confine<W: Spec>(env: &Env, driver: Arc<dyn Driver<W>>) -> Arc<dyn Driver<W>> {
    if env.os().is_none() {
        return driver;
    }
    Arc::new(Confined {
        env: env.clone(),
        driver,
        threads: Threads::new(env),
        stream_threads: Threads::new(env),
        claims: Arc::default(),
    })
}

impl<W> Confined<W> {
    /// Runs `call`, unless it would overlap with another for `subject`.
    async fn alone<T, F>(
        &self,
        subject: &str,
        call: impl FnOnce(Arc<dyn Driver<W>>, String) -> F,
    ) -> Result<T, DriverError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, DriverError>> + Send + 'static,
    {
        let claim = self
            .env
            .timeout(CLAIM_TIMEOUT, self.claims.take(subject))
            .await;
        let claim = claim.map_err(|_| "an earlier call of the driver still blocks its thread")?;
        let call = call(self.driver.clone(), subject.to_owned());
        let claiming = async move {
            let _claim = claim;
            call.await
        };
        self.threads.run(Box::pin(claiming)).await?
    }
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl<W: Spec> Driver<W> for Confined<W> {
    async fn start(&self, id: &str, spec: &W) -> Result<(), DriverError> {
        self.start_run(&Run::new(id), spec).await
    }

    async fn start_run(&self, run: &Run, spec: &W) -> Result<(), DriverError> {
        let own = run.clone();
        let spec = spec.clone();
        self.alone(run.id(), |driver, _| async move {
            driver.start_run(&own, &spec).await
        })
        .await
    }

    async fn release(&self, place: &str) -> Result<(), DriverError> {
        self.alone(place, |driver, place| async move {
            driver.release(&place).await
        })
        .await
    }

    async fn update(&self, id: &str, spec: &W) -> Result<bool, DriverError> {
        let spec = spec.clone();
        self.alone(
            id,
            |driver, id| async move { driver.update(&id, &spec).await },
        )
        .await
    }

    async fn stop(&self, id: &str) -> Result<(), DriverError> {
        self.alone(id, |driver, id| async move { driver.stop(&id).await })
            .await
    }

    async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
        self.alone(ALL_RUNS, |driver, _| async move { driver.list().await })
            .await
    }

    async fn open(&self, id: &str, request: Value) -> Result<Stream, DriverError> {
        let driver = self.driver.clone();
        let id = id.to_owned();
        let open = async move { driver.open(&id, request).await };
        self.stream_threads.run(Box::pin(open)).await?
    }

    fn exit_message(&self, id: &str) -> Option<String> {
        self.driver.exit_message(id)
    }

    fn blames_machine(&self, id: &str) -> bool {
        self.driver.blames_machine(id)
    }

    fn changes(&self) -> BoxStream<'static, ()> {
        self.driver.changes()
    }

    fn detail(&self, id: &str) -> Value {
        self.driver.detail(id)
    }
}

impl Claims {
    async fn take(self: &Arc<Self>, subject: &str) -> Claim {
        loop {
            let released = self.released.notified();
            if lock(&self.subjects).insert(subject.to_owned()) {
                return Claim {
                    claims: self.clone(),
                    subject: subject.to_owned(),
                };
            }
            released.await;
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        lock(&self.claims.subjects).remove(&self.subject);
        self.claims.released.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use luthier_sched::PodInfo;
    use std::{panic::AssertUnwindSafe, sync::mpsc};

    const HANG_TIMEOUT: Duration = Duration::from_secs(120);

    #[derive(Clone, serde::Serialize, serde::Deserialize)]
    struct Empty;

    impl Spec for Empty {
        fn describe(&self, pod: PodInfo) -> PodInfo {
            pod
        }
    }

    /// A driver whose start does what the run's ID names.
    struct Careless {
        env: Env,
        blocked: Notify,
        released: Mutex<mpsc::Receiver<()>>,
    }

    #[async_trait]
    impl Driver<Empty> for Careless {
        async fn start(&self, id: &str, _: &Empty) -> Result<(), DriverError> {
            self.env.sleep(Duration::from_millis(1)).await;
            match id {
                "block" => {
                    self.blocked.notify_one();
                    lock(&self.released).recv()?;
                }
                "listen" => drop(tokio::net::TcpListener::bind("127.0.0.1:0").await?),
                "block-in-place" => tokio::task::block_in_place(|| {}),
                _ => panic!("unknown run"),
            }
            Ok(())
        }

        async fn stop(&self, _: &str) -> Result<(), DriverError> {
            Ok(())
        }

        async fn list(&self) -> Result<BTreeMap<String, State>, DriverError> {
            Ok(BTreeMap::new())
        }
    }

    #[tokio::test]
    async fn start_that_blocks_its_thread_holds_up_only_its_own_run() {
        let env = Env::real();
        let (release, released) = mpsc::channel();
        let careless = Arc::new(Careless {
            env: env.clone(),
            blocked: Notify::new(),
            released: Mutex::new(released),
        });
        let driver = confine(&env, careless.clone());
        luthier_env::select! {
            result = driver.start("block", &Empty) => panic!("{result:?}"),
            () = careless.blocked.notified() => {}
        }

        let panicking = AssertUnwindSafe(driver.start("panic", &Empty));
        panicking.catch_unwind().await.unwrap_err();
        driver.stop("panic").await.unwrap();
        driver.start("listen", &Empty).await.unwrap();
        driver.start("block-in-place", &Empty).await.unwrap();
        driver.list().await.unwrap();

        tokio::time::pause();
        let error = driver.stop("block").await.unwrap_err();
        assert!(error.to_string().contains("still blocks"), "{error}");

        // A blocking task holds the paused clock, so the thread may take any time to return.
        let (_hold, held) = mpsc::channel::<()>();
        drop(release);
        luthier_env::select! {
            _ = env.blocking(move || held.recv_timeout(HANG_TIMEOUT)) => panic!("the stop hangs"),
            stopped = driver.stop("block") => stopped.unwrap(),
        }
    }
}
