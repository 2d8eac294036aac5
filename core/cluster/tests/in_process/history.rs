//! Lists and watches of the API server against the store's revision history.
#![allow(clippy::unwrap_used, reason = "tests")]

use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{
    Api, ResourceExt,
    api::{ListParams, WatchEvent, WatchParams},
};
use luthier_apiserver::{ApiServer, Identity};
use luthier_env::Env;
use luthier_store::{Command, MemoryStore, Put, Revision, Store, Txn};
use serde_json::json;
use std::{sync::Arc, time::Duration};

struct Harness {
    env: Env,
    store: Arc<MemoryStore>,
    api: ApiServer,
    maps: Api<ConfigMap>,
}

impl Harness {
    async fn new() -> Self {
        let env = Env::simulated(1);
        let store = Arc::new(MemoryStore::new(&env));
        let api = ApiServer::builder(env.clone(), store.clone())
            .build()
            .await
            .unwrap();
        let maps = Api::namespaced(api.client(Identity::admin()), "default");
        Self {
            env,
            store,
            api,
            maps,
        }
    }

    /// Writes an 8 KiB ConfigMap directly to the store, as another server would, without yielding
    /// to the API server.
    fn write(&self, name: &str) -> Revision {
        let metadata = json!({ "name": name, "namespace": "default", "labels": { "name": name } });
        let data = "x".repeat(8 << 10);
        let map = format!(
            r#"{{"kind":"ConfigMap","apiVersion":"v1","metadata":{metadata},"data":{{"a":"{data}"}}}}"#
        );
        let put = Put::new(format!("/registry/core/configmaps/default/{name}"), map);
        let machine = self.store.machine();
        machine.apply(&Command::Txn(Txn::new().then(put))).unwrap();
        machine.status().revision
    }

    async fn event_after(&self, revision: Revision) -> WatchEvent<ConfigMap> {
        self.api.server().fresh().await.unwrap();
        let watch = self
            .maps
            .watch(&WatchParams::default(), &revision.to_string())
            .await;
        watch.unwrap().boxed().next().await.unwrap().unwrap()
    }
}

fn is_expired(event: WatchEvent<ConfigMap>) -> bool {
    matches!(event, WatchEvent::Error(e) if e.code == 410)
}

#[tokio::test(start_paused = true)]
async fn watches_expire_when_the_server_has_missed_changes() {
    let h = Harness::new().await;
    let seen = h.write("a");
    let compact_past_watch = async {
        h.env.sleep(Duration::from_secs(1)).await;
        h.write("a");
        let compact = Command::Compact(h.write("a"));
        h.store.machine().apply(&compact).unwrap();
    };
    let (running, ()) = tokio::join!(h.event_after(seen), compact_past_watch);
    assert!(is_expired(running));
    assert!(is_expired(h.event_after(seen).await));
    let listed = h.store.status().await.unwrap().revision;
    h.write("b");
    assert!(matches!(h.event_after(listed).await, WatchEvent::Added(_)));
}

#[tokio::test(start_paused = true)]
async fn watch_can_resume_before_a_write_burst_for_one_minute() {
    let h = Harness::new().await;
    let burst: Vec<_> = (0..1200).map(|_| h.write("a")).collect();
    assert!(matches!(
        h.event_after(burst[0]).await,
        WatchEvent::Modified(_)
    ));
    h.env.sleep(Duration::from_secs(61)).await;
    h.write("a");
    assert!(is_expired(h.event_after(burst[0]).await));
}

#[tokio::test(start_paused = true)]
async fn watch_from_future_revision_gets_bookmark_at_that_revision() {
    let event = Harness::new().await.event_after(Revision(9000)).await;
    assert!(matches!(event, WatchEvent::Bookmark(b) if b.metadata.resource_version == "9000"));
}

#[tokio::test(start_paused = true)]
async fn paginated_list_is_consistent_under_concurrent_writes() {
    for (labels, expected) in [
        ("", "ab8 cd6 ef4 gh2 ij"),
        ("name in (a,b,c,i,j,k)", "ab ci j"),
    ] {
        let h = Harness::new().await;
        for name in 'a'..='j' {
            h.write(&name.to_string());
        }
        let mut params = ListParams::default().labels(labels).limit(2);
        let mut pages = vec![];
        while pages.is_empty() || params.continue_token.is_some() {
            let page = h.maps.list(&params).await.unwrap();
            let remaining = page.metadata.remaining_item_count.map(|n| n.to_string());
            pages.push(String::from_iter(
                page.iter().map(|m| m.name_any()).chain(remaining),
            ));
            params.continue_token = page.metadata.continue_;
            h.write("k");
            h.api.server().fresh().await.unwrap();
        }
        assert_eq!(pages.join(" "), expected);
    }
}
