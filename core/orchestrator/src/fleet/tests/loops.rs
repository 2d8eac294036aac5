//! The user's control loops.

use super::{site::*, *};
use crate::Mirror;
use luthier_core::{ControlLoop, Ctx, Next, Sources};
use luthier_store::StoreExt;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::mpsc;

/// A loop that creates a work for each of the user's objects, whose value is the image.
pub(super) struct Apps {
    client: Client<Job>,
    apps: Mirror<String>,
}

impl Apps {
    pub(super) fn new(client: Client<Job>) -> Self {
        let apps = Mirror::start(client.env(), client.store(), "apps/");
        Self { client, apps }
    }
}

#[async_trait::async_trait]
impl ControlLoop for Apps {
    type Key = String;
    type Error = Error;

    fn name(&self) -> &'static str {
        "apps"
    }

    fn sources(&self, sources: &mut Sources<String>) {
        sources.watch(&self.apps, |app| vec![app.name().to_owned()]);
        sources.watch(&self.client.watch(), |work| vec![work.name.clone()]);
    }

    async fn reconcile(&self, _: &Ctx, name: &String) -> Result<Next> {
        assert_ne!(name, "bad", "a planted loop");
        if let Some(app) = self.apps.get(name) {
            self.client.create(name, &job(&app)).await?;
        }
        Ok(Next::Done)
    }
}

/// Stores an object, and waits until the work that [`Apps`] makes of it runs.
pub(super) async fn deploy(client: &Client<Job>, name: &str) {
    use futures::StreamExt;
    use luthier_core::Cache;

    client
        .store()
        .put(format!("apps/{name}"), "\"web\"")
        .await
        .unwrap();
    let work = client.watch();
    let mut changes = work.subscribe();
    while !work.get(name).is_some_and(|work| is_running(&work)) {
        changes.next().await;
    }
}

#[test]
fn loop_runs_only_on_the_leader_and_needs_no_token() {
    on_site(async |site| {
        let first = site.found().await;
        let (terms, mut started) = mpsc::unbounded_channel();
        let mut others = vec![];
        for number in [2, 3] {
            let terms = terms.clone();
            let server = site.joining(number, 1).with_loop(move |client| {
                terms.send(()).unwrap();
                Apps::new(client)
            });
            others.push(server.start().await.unwrap());
        }
        let token = first.issue_token(Role::Client, 60 * MINUTE).await.unwrap();
        for id in ["client", "reader"] {
            first.revoke_token(id).await.unwrap();
        }
        site.agent("a", &Host::new(&site.sim.env)).detach();
        site.sleep(5 * SECOND).await;
        assert!(started.is_empty());

        first.stop().await;
        started.recv().await.unwrap();
        site.sleep(5 * SECOND).await;
        let client = Client::new(&site.machine("laptop"), "10.0.0.2:7000", &token).unwrap();
        deploy(&client, "web").await;
        assert!(started.is_empty());
    });
}

#[test]
fn each_write_of_a_leader_that_has_not_noticed_its_end_is_rejected() {
    on_site(async |site| {
        site.found().await.stop().await;
        let (terms, mut clients) = mpsc::unbounded_channel();
        let server = site.server(1).with_loop(move |client| {
            terms.send(client.clone()).unwrap();
            Apps::new(client)
        });
        let server = server.start().await.unwrap();
        site.agent("a", &Host::new(&site.sim.env)).detach();
        site.run("web", "a").await;

        let mut deposed = async || {
            let client = clients.recv().await.unwrap();
            server.store().delete("fleet/leader").await.unwrap();
            client
        };
        let web = site.client().get("web").await.unwrap().unwrap();
        for result in [
            deposed().await.update(&web, &job("db")).await.map(drop),
            deposed().await.create("late", &job("web")).await,
            deposed().await.delete("web").await,
            deposed().await.open("web", ().into()).await.map(drop),
            deposed().await.remove_agent("a").await,
            deposed()
                .await
                .set_availability("a", Availability::Draining)
                .await,
        ] {
            assert_fails(result, ErrorKind::Revoked, "term of leadership");
        }
        let error = deposed().await.store().put("k", "v").await.unwrap_err();
        assert_eq!(*error.kind(), luthier_store::ErrorKind::Fenced);
        assert_eq!(*Error::from(error).kind(), ErrorKind::Revoked);

        let client = site.client();
        let work = client.list().await.unwrap();
        assert!(matches!(&work[..], [web] if is_running(web) && web.spec.image == "web"));
        assert_eq!(client.store().get("k").await.unwrap(), None);
    });
}

#[test]
fn panics_in_factories_and_reconciles_affect_nothing_else() {
    on_site(async |site| {
        site.found().await.stop().await;
        let machine = site.machine("s1");
        let has_failed = AtomicBool::new(false);
        let server = Server::builder(&machine, FIRST)
            .with_loop::<Apps>(|_| panic!("a planted factory"))
            .with_loop(move |client| {
                assert!(has_failed.swap(true, Ordering::Relaxed), "planted once");
                Apps::new(client)
            });
        let _server = server.start().await.unwrap();
        site.agent("a", &Host::new(&site.sim.env)).detach();

        let client = site.client();
        client.store().put("apps/bad", "\"web\"").await.unwrap();
        deploy(&client, "web").await;
        let failure = machine.env().health().failure("control-loop").unwrap();
        assert!(failure.contains("a planted factory"), "{failure}");
    });
}

#[tokio::test]
async fn loop_that_blocks_its_thread_delays_neither_the_server_nor_another_loop() {
    let env = Env::real();
    let directory = tempfile::tempdir().unwrap();
    let machine = |name: &str| Machine::real(&env, directory.path().join(name));
    let (release, released) = std::sync::mpsc::channel::<()>();
    let released = std::sync::Mutex::new(released);
    let (blocks, mut blocked) = mpsc::unbounded_channel();
    let server = Server::builder(&machine("server"), "127.0.0.1:0")
        .with_store(Arc::new(luthier_store::MemoryStore::new(&env)))
        .with_loop(move |client| {
            tokio::task::block_in_place(|| blocks.send(()).unwrap());
            luthier_env::lock(&released).recv().unwrap_err();
            Apps::new(client)
        })
        .with_loop(Apps::new);
    let server = server.start().await.unwrap();
    env.timeout(MINUTE, blocked.recv()).await.unwrap();

    super::plugged::start_agent(&machine("a"), &server);
    let token = server.token(Role::Client);
    let client = Client::new(&machine("client"), &server.address(), &token).unwrap();
    env.timeout(MINUTE, deploy(&client, "web")).await.unwrap();
    env.timeout(MINUTE, server.stop()).await.unwrap();
    drop(release);
}

#[test]
fn servers_with_loops_can_move_between_threads() {
    fn shared<T: Send + Sync + Unpin + 'static>(value: T) -> T {
        value
    }

    on_site(async |site| {
        let env = &site.sim.env;
        let builder = shared(site.server(1).with_loop(Apps::new));
        let server: Server = env.spawn("start", builder.start()).await.unwrap().unwrap();
        env.spawn("stop", Server::stop(shared(server)))
            .await
            .unwrap();
    });
}
