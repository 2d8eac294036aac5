//! What lists and watches of the API make of the store's history.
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

struct Served {
    env: Env,
    store: Arc<MemoryStore>,
    api: ApiServer,
    maps: Api<ConfigMap>,
}

impl Served {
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

    /// Writes 8 KiB as another master would, without giving the API a turn.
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
    let s = Served::new().await;
    let seen = s.write("a");
    let overtake = async {
        s.env.sleep(Duration::from_secs(1)).await;
        s.write("a");
        let compact = Command::Compact(s.write("a"));
        s.store.machine().apply(&compact).unwrap();
    };
    let (running, ()) = tokio::join!(s.event_after(seen), overtake);
    assert!(is_expired(running));
    assert!(is_expired(s.event_after(seen).await));
    let listed = s.store.status().await.unwrap().revision;
    s.write("b");
    assert!(matches!(s.event_after(listed).await, WatchEvent::Added(_)));
}

#[tokio::test(start_paused = true)]
async fn a_watch_resumes_behind_a_burst_for_a_minute() {
    let s = Served::new().await;
    let burst: Vec<_> = (0..1200).map(|_| s.write("a")).collect();
    assert!(matches!(
        s.event_after(burst[0]).await,
        WatchEvent::Modified(_)
    ));
    s.env.sleep(Duration::from_secs(61)).await;
    s.write("a");
    assert!(is_expired(s.event_after(burst[0]).await));
}

#[tokio::test(start_paused = true)]
async fn a_server_that_is_behind_does_not_lead_a_watcher_back() {
    let event = Served::new().await.event_after(Revision(9000)).await;
    assert!(matches!(event, WatchEvent::Bookmark(b) if b.metadata.resource_version == "9000"));
}

#[tokio::test(start_paused = true)]
async fn pages_are_of_one_revision_while_others_write() {
    for (labels, expected) in [
        ("", "ab8 cd6 ef4 gh2 ij"),
        ("name in (a,b,c,i,j,k)", "ab ci j"),
    ] {
        let s = Served::new().await;
        for name in 'a'..='j' {
            s.write(&name.to_string());
        }
        let mut params = ListParams::default().labels(labels).limit(2);
        let mut pages = vec![];
        while pages.is_empty() || params.continue_token.is_some() {
            let page = s.maps.list(&params).await.unwrap();
            let left = page.metadata.remaining_item_count.map(|n| n.to_string());
            pages.push(String::from_iter(
                page.iter().map(|m| m.name_any()).chain(left),
            ));
            params.continue_token = page.metadata.continue_;
            s.write("k");
            s.api.server().fresh().await.unwrap();
        }
        assert_eq!(pages.join(" "), expected);
    }
}
