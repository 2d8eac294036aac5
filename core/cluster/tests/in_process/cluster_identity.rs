//! Servers and clients whose store is lost, foreign or older than they remember.
#![allow(clippy::unwrap_used, reason = "tests")]

use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client, Config};
use luthier::{
    Builder, ClusterGuard, ControlPlane, Failover,
    admin::{Backup, EtcdMember},
    apiserver::{ApiServer, Identity, timelines},
    env::{Env, error_chain},
    server::{Datastore, Setting},
    store::{self, MemoryStore, State, StoreExt},
};
use luthier_store_raft::RaftStore;
use serde_json::json;
use std::{fs, path::Path, sync::Arc, time::Duration};

fn store_with(env: &Env, state: State) -> Arc<MemoryStore> {
    let store = MemoryStore::new(env);
    store.machine().replace(state);
    Arc::new(store)
}

/// Starts an API server as one with a data directory does, and returns a client under `guard`.
async fn serve(env: &Env, store: &Arc<MemoryStore>, guard: &ClusterGuard) -> Client {
    env.sleep(Duration::from_secs(1)).await;
    timelines::begin(env, &**store).await.unwrap();
    let api = ApiServer::builder(env.clone(), store.clone()).build().await;
    guard.client(api.unwrap().client(Identity::admin()))
}

async fn create(client: &Client, name: &str) -> Result<(), String> {
    let map = serde_json::from_value(json!({ "metadata": { "name": name } })).unwrap();
    let maps = Api::<ConfigMap>::namespaced(client.clone(), "default");
    let created = maps.create(&Default::default(), &map).await;
    created.map(drop).map_err(|e| error_chain(&e))
}

/// Returns a guard that has seen a restart and a write after the returned state, and its client.
async fn ahead_of_a_copy(env: &Env) -> (ClusterGuard, Client, State) {
    let guard = ClusterGuard::new();
    let store = store_with(env, State::new());
    create(&serve(env, &store, &guard).await, "a")
        .await
        .unwrap();
    let copy = store.machine().state();
    let client = serve(env, &store, &guard).await;
    create(&client, "b").await.unwrap();
    (guard, client, copy)
}

#[track_caller]
fn assert_has(message: &str, part: &str) {
    assert!(message.contains(part), "{message}");
}

#[tokio::test(start_paused = true)]
async fn older_store_is_refused_also_after_it_has_passed_the_lost_revisions() {
    let env = Env::simulated(1);
    let (guard, _, copy) = ahead_of_a_copy(&env).await;
    let store = store_with(&env, copy);
    let client = serve(&env, &store, &guard).await;
    assert_has(&create(&client, "c").await.unwrap_err(), "went back");

    for _ in 0..100 {
        store.put("other", "").await.unwrap();
    }

    assert_has(&create(&client, "c").await.unwrap_err(), "went back");
    let written = store.get("/registry/core/configmaps/default/c").await;
    assert!(written.unwrap().is_none());
}

#[tokio::test(start_paused = true)]
async fn client_follows_a_restore_and_then_refuses_the_former_servers() {
    let env = Env::simulated(1);
    let (guard, former, copy) = ahead_of_a_copy(&env).await;
    let store = store_with(&env, copy);
    timelines::begin_after_restore(&env, &*store).await.unwrap();

    create(&serve(&env, &store, &guard).await, "b")
        .await
        .unwrap();

    assert_has(&create(&former, "c").await.unwrap_err(), "went back");
}

#[tokio::test(start_paused = true)]
async fn bumped_revision_counts_as_a_restore() {
    let env = Env::simulated(1);
    let (guard, _, mut copy) = ahead_of_a_copy(&env).await;
    copy.skip(1_000_000_000);

    let client = serve(&env, &store_with(&env, copy), &guard).await;

    create(&client, "b").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn client_that_has_missed_many_starts_is_accepted() {
    let env = Env::simulated(1);
    let store = store_with(&env, State::new());
    let client = serve(&env, &store, &ClusterGuard::new()).await;
    create(&client, "a").await.unwrap();

    for _ in 0..260 {
        timelines::begin(&env, &*store).await.unwrap();
    }

    create(&client, "b").await.unwrap();
}

fn server(dir: &Path) -> Builder {
    let builder = ControlPlane::builder(Env::real()).with_node_ip([127, 0, 0, 1]);
    let builder = builder.without_controllers().without_scheduler();
    builder.data_dir(dir).listen("127.0.0.1:0")
}

async fn refusal(builder: Builder) -> String {
    error_chain(&builder.start().await.unwrap_err())
}

#[tokio::test]
async fn lost_store_is_refused_with_the_records_of_each_release() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    server(dir).start().await.unwrap().stop().await;
    luthier_fstree::remove(dir.join("store")).unwrap();
    let in_memory = server(dir).with_datastore(Datastore::Memory);
    assert_has(&refusal(in_memory).await, "remembers a cluster");

    for newer_record in ["id-copy", "position", "datastore"] {
        fs::remove_file(dir.join(newer_record)).unwrap();
        let message = refusal(server(dir)).await;
        for way in [
            "a new invitation",
            "restore a `Backup` or a `Snapshot`",
            "`with_changed_setting(Setting::Datastore)`",
        ] {
            assert_has(&message, way);
        }
    }
    let etcd = EtcdMember::builder(Env::real(), dir).listen("http://127.0.0.1:0");
    assert_has(
        &etcd.start().await.unwrap_err().to_string(),
        "remembers a cluster",
    );

    let anew = server(dir).with_changed_setting(Setting::Datastore);
    anew.start().await.unwrap().stop().await;
}

#[tokio::test]
async fn external_store_that_is_empty_or_older_is_refused() {
    let env = Env::real();
    let temp = tempfile::tempdir().unwrap();
    let on = |state: &State| server(temp.path()).with_store(store_with(&env, state.clone()));
    let store = store_with(&env, State::new());
    let first = server(temp.path()).with_store(store.clone());
    first.start().await.unwrap().stop().await;
    let copy = store.machine().state();
    on(&copy).start().await.unwrap().stop().await;

    let lost = tempfile::tempdir().unwrap();
    let empty = RaftStore::open(&env, lost.path(), Default::default()).await;
    let start = server(temp.path()).with_store(Arc::new(empty.unwrap()));
    assert_has(&refusal(start).await, "holds no cluster");

    // A service manager repeats the start for ever, which must not wear the refusal down.
    let older = store_with(&env, copy.clone());
    let start = server(temp.path()).with_store(older.clone());
    let error = start.start().await.unwrap_err();
    assert_eq!(error.setting(), Some(Setting::History), "{error}");
    assert_eq!(
        older.machine().state().status().revision,
        copy.status().revision
    );

    let accepted = on(&copy).with_changed_setting(Setting::History);
    accepted.start().await.unwrap().stop().await;
}

#[tokio::test]
async fn accepted_rollback_continues_past_all_earlier_revisions() {
    let temp = tempfile::tempdir().unwrap();
    let [dir, copy] = ["data", "copy"].map(|name| temp.path().join(name));
    server(&dir).start().await.unwrap().stop().await;
    luthier_fstree::copy(&dir.join("store"), &copy).unwrap();

    let mut seen = store::Revision(0);
    for _ in 0..2 {
        luthier_fstree::remove(dir.join("store")).unwrap();
        luthier_fstree::copy(&copy, &dir.join("store")).unwrap();
        let accepted = server(&dir).with_changed_setting(Setting::History);
        accepted.start().await.unwrap().stop().await;

        let found = luthier::admin::check(&Env::real(), &dir).await.unwrap();
        assert!(found.state.status().compacted > seen);
        seen = found.state.status().revision;
    }
}

#[tokio::test]
async fn program_may_pass_a_new_memory_store_at_each_start() {
    let temp = tempfile::tempdir().unwrap();
    for _ in 0..2 {
        let store = Arc::new(MemoryStore::new(&Env::real()));
        let cluster = server(temp.path()).with_store(store).start().await.unwrap();
        assert!(cluster.admin().apiserver_version().await.is_ok());
        cluster.stop().await;
    }
}

#[tokio::test]
async fn client_does_not_fail_over_to_another_cluster_with_the_same_keys() {
    let temps = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let own = server(temps[0].path()).start().await.unwrap();
    luthier_fstree::copy(&temps[0].path().join("pki"), &temps[1].path().join("pki")).unwrap();
    let other = server(temps[1].path()).start().await.unwrap();
    let config = Config::try_from(luthier::parse_kubeconfig(own.kubeconfig().unwrap()).unwrap());
    let urls = [own.url().unwrap(), other.url().unwrap()];
    let connection = Failover::new(&Env::real(), config.unwrap(), &urls, None).unwrap();
    create(&connection.client(), "a").await.unwrap();

    own.stop().await;

    assert!(connection.client().apiserver_version().await.is_err());
    assert_eq!(connection.server(), urls[0]);
    other.stop().await;
}

#[tokio::test]
async fn restore_in_place_adds_only_missing_volumes_and_rejects_an_incomplete_backup() {
    let env = Env::real();
    let temp = tempfile::tempdir().unwrap();
    let [dir, saved] = ["data", "saved"].map(|name| temp.path().join(name));
    server(&dir).start().await.unwrap().stop().await;
    let deleted = dir.join("storage").join("v".repeat(255));
    fs::create_dir_all(&deleted).unwrap();
    fs::write(deleted.join("file"), "saved").unwrap();
    fs::write(dir.join("storage/file"), "old").unwrap();
    let backup = Backup::at(&saved);
    backup.save(&env, &dir).await.unwrap();
    assert_has(
        &backup.save(&env, &dir).await.unwrap_err().to_string(),
        "exists",
    );
    fs::write(dir.join("storage/file"), "new").unwrap();
    luthier_fstree::remove(&deleted).unwrap();
    luthier_fstree::remove(dir.join("store")).unwrap();

    backup.restore(&env, &dir).await.unwrap();

    assert_eq!(fs::read_to_string(dir.join("storage/file")).unwrap(), "new");
    assert_eq!(fs::read_to_string(deleted.join("file")).unwrap(), "saved");
    fs::remove_file(saved.join("snapshot.db")).unwrap();
    let error = backup
        .restore(&env, temp.path().join("new"))
        .await
        .unwrap_err();
    assert_has(&error.to_string(), "snapshot.db is missing");
}

#[tokio::test]
async fn api_server_that_starts_again_on_one_env_repeats_no_uid_or_generated_name() {
    let map = serde_json::from_value(json!({ "metadata": { "generateName": "m-" } })).unwrap();
    for env in [Env::real(), Env::simulated(1)] {
        let mut created = Vec::new();
        for _ in 0..2 {
            let store = store_with(&env, State::new());
            let api = ApiServer::builder(env.clone(), store)
                .build()
                .await
                .unwrap();
            let maps = Api::<ConfigMap>::namespaced(api.client(Identity::admin()), "default");
            created.push(
                maps.create(&Default::default(), &map)
                    .await
                    .unwrap()
                    .metadata,
            );
        }
        assert_ne!(created[0].uid, created[1].uid);
        assert_ne!(created[0].name, created[1].name);
    }
}

/// A store in memory that implements only the required methods.
#[derive(Debug)]
struct OwnStore(MemoryStore);

#[luthier::async_trait]
impl store::Store for OwnStore {
    async fn range(&self, request: store::RangeRequest) -> store::Result<store::RangeResponse> {
        store::Store::range(&self.0, request).await
    }
    async fn txn(&self, txn: store::Txn) -> store::Result<store::TxnResponse> {
        store::Store::txn(&self.0, txn).await
    }
    async fn watch(&self, request: store::WatchRequest) -> store::Result<store::WatchStream> {
        store::Store::watch(&self.0, request).await
    }
    async fn compact(&self, revision: store::Revision) -> store::Result<()> {
        store::Store::compact(&self.0, revision).await
    }
    async fn status(&self) -> store::Result<store::StoreStatus> {
        store::Store::status(&self.0).await
    }
}

#[tokio::test]
async fn own_store_in_memory_starts_a_second_time_on_its_data_directory() {
    let temp = tempfile::tempdir().unwrap();
    for _ in 0..2 {
        let own = Arc::new(OwnStore(MemoryStore::new(&Env::real())));
        let cluster = server(temp.path()).with_store(own).start().await.unwrap();

        create(&cluster.admin(), "once").await.unwrap();
        cluster.stop().await;
    }
}

/// A store that promises to keep its data.
#[derive(Debug)]
struct Durable(OwnStore);

impl store::StoreWrapper for Durable {
    fn inner(&self) -> &dyn store::Store {
        &self.0
    }
    fn is_durable(&self) -> bool {
        true
    }
}

#[tokio::test]
async fn own_durable_store_that_has_lost_its_data_is_refused() {
    let temp = tempfile::tempdir().unwrap();
    let start = || {
        let empty = Durable(OwnStore(MemoryStore::new(&Env::real())));
        server(temp.path())
            .with_store(Arc::new(store::WrappedStore(empty)))
            .start()
    };
    start().await.unwrap().stop().await;

    assert_has(&start().await.unwrap_err().to_string(), "holds no cluster");
}

#[tokio::test(start_paused = true)]
async fn precautionary_skip_is_neither_a_loss_nor_a_restore() {
    let env = Env::simulated(1);
    let guard = ClusterGuard::new();
    let store = store_with(&env, State::new());
    let client = serve(&env, &store, &guard).await;
    let copy = store.machine().state();
    create(&client, "a").await.unwrap();
    let ahead = ClusterGuard::new();
    let api = ApiServer::builder(env.clone(), store.clone()).build().await;
    let client_ahead = ahead.client(api.unwrap().client(Identity::admin()));
    create(&client_ahead, "b").await.unwrap();

    store.machine().skip_as_precaution(env.wall(), 1);
    store.put("other", "").await.unwrap();
    create(&client, "c").await.unwrap();

    // The copy is far past all that the client has seen, and in the same timeline.
    let older = store_with(&env, copy);
    older.machine().skip_as_precaution(env.wall(), 2);
    older.put("other", "").await.unwrap();
    let api = ApiServer::builder(env.clone(), older).build().await;
    let client_ahead = ahead.client(api.unwrap().client(Identity::admin()));
    assert_has(&create(&client_ahead, "d").await.unwrap_err(), "went back");
}

#[tokio::test(start_paused = true)]
async fn watch_and_exact_list_at_a_skipped_revision_get_410() {
    use futures::{StreamExt, TryStreamExt};
    use kube::api::{ListParams, VersionMatch, WatchEvent};

    let env = Env::simulated(1);
    let store = store_with(&env, State::new());
    let client = serve(&env, &store, &ClusterGuard::new()).await;
    let maps = Api::<ConfigMap>::namespaced(client.clone(), "default");
    let lost = (store.machine().status().revision.0 + 100).to_string();
    let watch = async || {
        maps.watch(&Default::default(), &lost)
            .await
            .unwrap()
            .boxed()
    };
    let early = watch().await;

    store.machine().skip_as_precaution(env.wall(), 1);
    create(&client, "new").await.unwrap();

    for mut events in [early, watch().await] {
        let first = events.try_next().await.unwrap().unwrap();
        assert!(
            matches!(&first, WatchEvent::Error(status) if status.code == 410),
            "{first:?}"
        );
    }
    let exact = ListParams::default()
        .at(&lost)
        .matching(VersionMatch::Exact);
    let error = maps.list(&exact).await.unwrap_err();
    assert!(
        matches!(&error, kube::Error::Api(status) if status.code == 410),
        "{error}"
    );
}
