//! Servers on the user's store.

use super::{
    loops::{Apps, deploy},
    site::*,
    *,
};
use ErrorKind::{Denied, Invalid};
use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use luthier_env::{Cancel, lock};
use luthier_store::{
    self as store, Leases, Limits, MemoryStore, Store, StoreExt, StoreWrapper, Txn, TxnResponse,
    WrappedStore, journal,
};
use std::sync::{Mutex, OnceLock};

/// A store whose responses to writes can be delayed, and which can be replaced while it is in use.
#[derive(Debug)]
pub(super) struct Faulty {
    env: Env,
    first: MemoryStore,
    replacement: OnceLock<MemoryStore>,
    pub(super) write_delay: Mutex<Duration>,
}

impl Faulty {
    pub(super) fn new(env: &Env) -> Arc<WrappedStore<Self>> {
        Arc::new(WrappedStore(Self {
            env: env.clone(),
            first: MemoryStore::new(env),
            replacement: OnceLock::new(),
            write_delay: Mutex::default(),
        }))
    }
}

#[async_trait]
impl StoreWrapper for Faulty {
    fn inner(&self) -> &dyn Store {
        self.replacement.get().unwrap_or(&self.first)
    }

    async fn txn(&self, txn: Txn) -> store::Result<TxnResponse> {
        let delay = *lock(&self.write_delay) * u32::from(txn.writes());
        let response = self.inner().txn(txn).await;
        self.env.sleep(delay).await;
        response
    }
}

#[derive(Clone, Debug, Default)]
struct Records {
    all: Arc<Mutex<Vec<Bytes>>>,
    broken: Cancel,
}

impl Records {
    async fn open(&self, site: &Site) -> Arc<dyn Store> {
        let opened = journal::open(&site.sim.env, self.clone(), Limits::default());
        Arc::new(opened.await.unwrap())
    }

    fn copy(&self) -> Self {
        let copy = Self::default();
        lock(&copy.all).clone_from(&lock(&self.all));
        copy
    }
}

#[async_trait]
impl journal::Journal for Records {
    async fn read(
        &mut self,
        each: &mut (dyn FnMut(Bytes) -> store::Result<()> + Send),
    ) -> store::Result<()> {
        lock(&self.all).iter().cloned().try_for_each(each)
    }

    async fn append(&mut self, records: &[Bytes]) -> store::Result<()> {
        if self.broken.is_cancelled() {
            return Err(store::Error::new(store::ErrorKind::Corrupt, "append"));
        }
        lock(&self.all).extend_from_slice(records);
        Ok(())
    }

    async fn replace(
        &mut self,
        new: &mut (dyn Iterator<Item = Bytes> + Send),
    ) -> store::Result<()> {
        *lock(&self.all) = new.collect();
        Ok(())
    }
}

fn memory(site: &Site) -> Arc<dyn Store> {
    Arc::new(MemoryStore::new(&site.sim.env))
}

pub(super) async fn found_on(
    site: &Site,
    store: Arc<dyn Store>,
) -> (Server<dyn Store>, Client<Job>) {
    let server = site.server(1).with_store(store).with_loop(Apps::new);
    let server = server.start().await.unwrap();
    let client = Client::new(&site.machine("laptop"), FIRST, &server.token(Role::Client));
    (server, client.unwrap())
}

pub(super) fn start_agent<S: ?Sized>(machine: &Machine, server: &Server<S>) -> Host {
    let host = Host::new(machine.env());
    let agent = host.agent(machine, "a");
    let address = server.address();
    let token = server.token(Role::Agent);
    let run = async move { agent.run(&address, &token).await };
    machine.env().spawn("agent", run).detach();
    host
}

#[test]
fn callers_fail_over_between_servers_on_one_store_which_is_compacted() {
    on_site(async |site| {
        let store = memory(&site);
        let (first, client) = found_on(&site, store.clone()).await;
        let second = || {
            site.server(2)
                .with_store(store.clone())
                .with_loop(Apps::new)
        };
        assert_eq!(second().start().await.unwrap_err().loss(), Some(Loss::Keys));
        let token = first.issue_token(Role::Server, MINUTE).await.unwrap();
        let second = second().with_join(FIRST, &token).start().await.unwrap();
        start_agent(&site.machine("a"), &first);
        deploy(&client, "web").await;

        first.stop().await;
        site.sleep(SECOND).await;
        deploy(&client, "db").await;
        assert_eq!(client.leader().await.unwrap(), Some(second.address()));

        site.sleep(11 * MINUTE).await;
        let web = client.get("web").await.unwrap().unwrap();
        assert_eq!(web.runs, 1);
        assert!(store.status().await.unwrap().compacted.0 > web.revision);
    });
}

#[test]
fn first_server_token_recovers_the_keys_from_the_store_until_it_is_revoked() {
    on_site(async |site| {
        let store = memory(&site);
        let (first, client) = found_on(&site, store.clone()).await;
        let token = first.token(Role::Server);
        client.create("web", &job("web")).await.unwrap();
        first.stop().await;
        site.remove("s1");
        let sealed = store.get("fleet/keys").await.unwrap().unwrap().value;
        assert!(!String::from_utf8_lossy(&sealed).contains("PRIVATE"));

        let join = |n| {
            site.server(n)
                .with_store(store.clone())
                .with_join(FIRST, &token)
                .start()
        };
        let again = join(1).await.unwrap();
        assert_eq!(client.list().await.unwrap().len(), 1);

        again.revoke_token(&token).await.unwrap();
        assert_fails(join(2).await, Denied, "revoked");
    });
}

#[test]
fn empty_or_older_store_is_refused_until_its_loss_is_accepted() {
    on_site(async |site| {
        let records = Records::default();
        let (server, client) = found_on(&site, records.open(&site).await).await;
        let host = start_agent(&site.machine("a"), &server);
        deploy(&client, "kept").await;
        let older = records.copy();
        deploy(&client, "lost").await;
        let lost = client.get("lost").await.unwrap().unwrap();
        server.stop().await;

        for (records, loss, left) in [
            (older, Loss::History, 1),
            (Records::default(), Loss::Store, 0),
        ] {
            let store = records.open(&site).await;
            let server = || site.server(1).with_store(store.clone());
            assert_eq!(server().start().await.unwrap_err().loss(), Some(loss));

            let server = server().with_accepted_loss(loss).start().await.unwrap();
            site.sleep(MINUTE).await;
            assert_eq!(host.sandboxes().await, left);
            client.create("lost", &job("web")).await.unwrap();
            assert!(client.until("lost", is_running).await.unwrap().uid > lost.uid);
            server.stop().await;
        }
    });
}

#[test]
fn ids_of_runs_do_not_repeat_after_a_loss_that_no_server_remembers() {
    on_site(async |site| {
        let records = Records::default();
        let (server, client) = found_on(&site, records.open(&site).await).await;
        let host = start_agent(&site.machine("a"), &server);
        deploy(&client, "kept").await;
        server.stop().await;
        site.copy("s1", "backup");

        let mut last = 0;
        for _ in 0..2 {
            site.copy("backup", "s1");
            let server = site.server(1).with_store(records.copy().open(&site).await);
            let server = server
                .with_accepted_loss(Loss::History)
                .start()
                .await
                .unwrap();
            client.create("web", &job("web")).await.unwrap();
            let web = client.until("web", is_running).await.unwrap();

            assert_eq!(web.runs, 1);
            assert!(web.uid > last);
            assert_eq!(runs(&host).await[1..], [web.run_id().unwrap()]);
            last = web.uid;
            server.stop().await;
            site.sleep(SECOND).await;
        }
    });
}

#[test]
fn uids_do_not_repeat_after_a_restore_of_the_store_and_the_loss_of_all_directories() {
    on_site(async |site| {
        let records = Records::default();
        let (server, _) = found_on(&site, records.open(&site).await).await;
        let tokens = [Role::Server, Role::Client].map(|role| server.token(role));
        server.stop().await;

        let mut lost: Option<(Work<Job>, store::Revision)> = None;
        for _ in 0..2 {
            site.remove("s1");
            let store = records.copy().open(&site).await;
            let server = site.server(1).with_store(store.clone());
            let server = server.with_join(FIRST, &tokens[0]).start().await.unwrap();
            site.sleep(MINUTE).await;
            let client = Client::new(&site.machine("laptop"), FIRST, &tokens[1]).unwrap();
            client.create("web", &job("web")).await.unwrap();
            let web = client
                .until("web", |it| !it.message.is_empty())
                .await
                .unwrap();
            let created = store.get("fleet/work/web").await.unwrap().unwrap().created;

            if let Some((lost, repeated)) = &lost {
                assert_eq!(created, *repeated);
                assert!(web.uid > lost.uid);
                assert_fails(
                    client.update(lost, &job("db")).await,
                    ErrorKind::NotFound,
                    "",
                );
                client.delete_unchanged(lost).await.unwrap();
                client.update(&web, &job("db")).await.unwrap();
                client.delete("web").await.unwrap();
                assert!(client.list().await.unwrap().is_empty());
            }
            lost = Some((web, created));
            server.stop().await;
        }
    });
}

#[test]
fn client_gets_no_answer_from_a_store_whose_keys_were_deleted() {
    on_site(async |site| {
        let store = memory(&site);
        let (_server, client) = found_on(&site, store.clone()).await;
        client.create("web", &job("web")).await.unwrap();

        // The tokens stay, so that the client is still admitted.
        for prefix in ["fleet/work/", "fleet/timelines"] {
            let lost = store::Delete::new(store::KeyRange::prefix(prefix));
            store.txn(Txn::new().then(lost)).await.unwrap();
        }
        let (one, all) = futures::join!(client.get("web"), client.list());
        assert!(one.is_err() && all.is_err(), "{one:?}, {all:?}");
    });
}

#[test]
fn deletion_of_the_fleets_keys_stops_the_server_and_no_work() {
    on_site(async |site| {
        let store = memory(&site);
        let (server, client) = found_on(&site, store.clone()).await;
        let host = start_agent(&site.machine("a"), &server);
        deploy(&client, "web").await;

        let all = store::Delete::new(store::KeyRange::prefix("fleet/"));
        store.txn(Txn::new().then(all)).await.unwrap();
        site.sleep(MINUTE).await;
        assert_eq!(host.sandboxes().await, 1);
        assert!(server.stopped().await.cause().contains("emptied"));
    });
}

#[test]
fn store_that_is_emptied_under_a_server_stops_the_server_and_no_work() {
    on_site(async |site| {
        let store = Faulty::new(&site.sim.env);
        let (server, client) = found_on(&site, store.clone()).await;
        let host = start_agent(&site.machine("a"), &server);
        deploy(&client, "web").await;

        store
            .0
            .replacement
            .set(MemoryStore::new(&site.sim.env))
            .unwrap();
        assert!(
            server
                .stopped()
                .await
                .cause()
                .contains("emptied or restored")
        );
        site.sleep(MINUTE).await;
        assert_eq!(host.sandboxes().await, 1);

        // It is volatile, so a restart needs no accepted loss.
        let token = server.token(Role::Client);
        server.stop().await;
        let (server, _) = found_on(&site, memory(&site)).await;
        assert_eq!(server.token(Role::Client), token);
    });
}

#[test]
fn failed_journal_stops_the_server_which_restarts_on_its_records() {
    on_site(async |site| {
        let records = Records::default();
        let (server, client) = found_on(&site, records.open(&site).await).await;
        let mut watch = client
            .store()
            .watch(store::WatchRequest::new("k"))
            .await
            .unwrap();
        client.create("web", &job("web")).await.unwrap();

        records.broken.cancel();
        client.store().put("k", "lost").await.unwrap_err();
        assert!(server.stopped().await.cause().contains("append"));
        server.stop().await;

        let server = site.server(1).with_store(records.copy().open(&site).await);
        let _server = server.start().await.unwrap();
        assert_eq!(client.list().await.unwrap().len(), 1);
        client.store().put("k", "new").await.unwrap();
        assert_eq!(
            watch.next().await.unwrap().unwrap().events[0].kv.value,
            "new"
        );
    });
}

#[test]
fn directories_and_fleets_do_not_change_their_kind_of_store() {
    on_site(async |site| {
        let raft = site.found().await;
        let plugged = |n| site.server(n).with_store(memory(&site));
        let other = plugged(2).start().await.unwrap();
        let token = other.token(Role::Server);

        let joining = site.joining(3, 1).with_store(memory(&site));
        assert_fails(joining.start().await, Invalid, "use Raft");
        let joining = site.server(3).with_join(&other.address(), &token);
        assert_fails(joining.start().await, Invalid, "share a store");
        let joining = plugged(3).with_join(&other.address(), &token);
        assert_fails(
            joining.start().await,
            Denied,
            "not the one that its servers use",
        );

        assert_fails(
            other.back_up(&site.backups).await,
            Invalid,
            "its own backups",
        );
        let scheduled = plugged(3).with_backups(site.backups.clone());
        assert_fails(scheduled.start().await, Invalid, "its own backups");

        for server in [raft.into(), other] {
            server.stop().await;
        }
        assert_fails(site.server(2).start().await, Invalid, "cannot move");
        assert_fails(plugged(1).start().await, Invalid, "cannot move");
        site.remove("s1/server");
        assert_fails(plugged(1).start().await, Invalid, "cannot move");
    });
}

#[test]
fn store_without_needed_features_is_refused_by_their_names() {
    #[derive(Debug)]
    struct Basic(Arc<dyn Store>);

    #[async_trait]
    impl StoreWrapper for Basic {
        fn inner(&self) -> &dyn Store {
            &self.0
        }

        fn leases(&self) -> Option<&dyn Leases> {
            None
        }
    }

    on_site(async |site| {
        let store = Arc::new(WrappedStore(Basic(memory(&site))));
        let server = site.server(1).with_store(store.clone());
        assert_fails(server.start().await, Invalid, "needs: leases");
        assert_eq!(store.status().await.unwrap().keys, 0);
    });
}

#[test]
fn quiet_watches_outlast_a_compaction_of_a_store_without_progress_notifications() {
    #[derive(Debug)]
    struct OldEtcd(Arc<dyn Store>);

    #[async_trait]
    impl StoreWrapper for OldEtcd {
        fn inner(&self) -> &dyn Store {
            &self.0
        }

        async fn progress(&self) -> store::Result<()> {
            Err(store::Error::new(store::ErrorKind::Unsupported, "progress"))
        }
    }

    on_site(async |site| {
        let store = Arc::new(WrappedStore(OldEtcd(memory(&site))));
        let server = site.server(1).with_store(store.clone());
        let server = server.start().await.unwrap();
        let laptop = site.machine("laptop");
        let client = Client::new(&laptop, &server.address(), &server.token(Role::Client)).unwrap();
        let work = client.watch();
        let counters = crate::Mirror::<u32>::start(client.env(), client.store(), "counters/");

        let pause = || site.sim.env.sleep(Duration::from_secs(10));
        for _ in 0..3 {
            let revision = store.put("other", "").await.unwrap();
            pause().await;
            store.compact(revision).await.unwrap();
        }
        pause().await;

        client.create("web", &job("web")).await.unwrap();
        counters.create("visits", &1).await.unwrap();
        pause().await;
        assert!(work.get("web").is_some() && counters.get("visits").is_some());
    });
}

#[tokio::test]
async fn fleet_on_etcd_fails_over_and_a_loop_can_send_the_largest_transaction() {
    use luthier_store_etcd::{ClientOptions, EtcdServer, EtcdStore, ServerOptions};

    let env = Env::real();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let etcd = EtcdServer::new(
        &env,
        Arc::new(MemoryStore::new(&env)),
        ServerOptions::default(),
    );
    let serving = async move { etcd.serve(listener, None, Cancel::new()).await };
    env.spawn("etcd", serving).detach();

    let directory = tempfile::tempdir().unwrap();
    let machine = |name: &str| Machine::real(&env, directory.path().join(name));
    let (terms, mut fenced) = tokio::sync::mpsc::unbounded_channel();
    let server = async |name: &str| {
        let store = EtcdStore::connect(&env, ClientOptions::new([&url])).await;
        let terms = terms.clone();
        Server::builder(&machine(name), "127.0.0.1:0")
            .with_store(Arc::new(store.unwrap()))
            .with_network(NetworkSettings::new("10.88.0.0/16"))
            .with_loop(move |client| {
                terms.send(client.store()).unwrap();
                Apps::new(client)
            })
    };

    let first = server("first").await.start().await.unwrap();
    let puts = (0..127).map(|n| store::Put::new(n.to_string(), vec![0; 10_300]));
    let store = fenced.recv().await.unwrap();
    store.txn(puts.fold(Txn::new(), Txn::then)).await.unwrap();

    let address = first.address();
    let second = server("second")
        .await
        .with_join(&address, &first.token(Role::Server));
    let _second = second.start().await.unwrap();
    start_agent(&machine("a"), &first);
    let client = Client::new(&machine("client"), &address, &first.token(Role::Client)).unwrap();
    env.timeout(MINUTE, deploy(&client, "web")).await.unwrap();

    first.stop().await;
    assert_eq!(client.store().status().await.unwrap().keys, 128);
    env.timeout(MINUTE, deploy(&client, "db")).await.unwrap();
}

#[test]
fn preemption_that_exceeds_one_transaction_of_etcd_takes_several() {
    #[derive(Clone, Debug, Serialize, Deserialize)]
    enum Ranked {
        Filler(String),
        Urgent,
    }

    impl Spec for Ranked {
        fn describe(&self, pod: PodInfo) -> PodInfo {
            match self {
                Self::Filler(_) => pod.with_requests(Resources::new(10, 0)),
                Self::Urgent => pod.with_requests(Resources::new(300, 0)).with_priority(1),
            }
        }
    }

    impl ContainerSpec for Ranked {
        fn container(&self) -> ContainerConfig {
            ContainerConfig::new("main", "web")
        }
    }

    on_site(async |site| {
        let mut limits = Limits::default();
        limits.txn = 1536 << 10;
        let store = Arc::new(MemoryStore::with_limits(&site.sim.env, limits));
        let machine = site.machine("s1");
        let server = Server::builder::<Ranked>(&machine, FIRST).with_store(store);
        let server = server.start().await.unwrap();

        let host = Host::new(machine.env());
        let driver = Containers::new(host.runtime).with_network(host.network);
        let agent = Agent::<Ranked>::new(&machine, "a", Resources::new(300, 0), driver);
        let token = server.token(Role::Agent);
        let run = async move { agent.run(FIRST, &token).await };
        machine.env().spawn("agent", run).detach();

        let client = Client::new(&machine, FIRST, &server.token(Role::Client)).unwrap();
        let mut specs = vec![Ranked::Filler("x".repeat(60_000)); 30];
        specs.push(Ranked::Urgent);
        for (n, spec) in specs.iter().enumerate() {
            let name = format!("w{n}");
            client.create(&name, spec).await.unwrap();
            let running = client.until(&name, |work| matches!(work.state, State::Running(_)));
            machine
                .env()
                .timeout(MINUTE, running)
                .await
                .unwrap()
                .unwrap();
        }
    });
}
