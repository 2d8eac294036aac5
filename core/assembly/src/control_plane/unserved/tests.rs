use super::{REMINDER_INTERVAL, UnservedObjects};
use k8s_openapi::api::{
    core::v1::{Event, Service},
    networking::v1::{Ingress, IngressClass},
};
use kube::{Api, Client, api::Patch};
use luthier_apiserver::{ApiServer, Identity};
use luthier_core::{Options, Runner};
use luthier_env::{Cancel, Env};
use luthier_kube::Parts;
use luthier_store::MemoryStore;
use serde_json::{from_value, json};
use std::{sync::Arc, time::Duration};

const MINUTE: Duration = Duration::from_secs(60);

struct Fixture {
    env: Env,
    client: Client,
    _parts: Parts,
    _api: ApiServer,
}

impl Fixture {
    async fn start(is_served: fn(&str) -> bool) -> Self {
        let env = Env::simulated(1);
        let api = ApiServer::builder(env.clone(), Arc::new(MemoryStore::new(&env)));
        let api = api.with_groups(is_served).build().await.unwrap();
        let client = api.client(Identity::admin());
        let parts = Parts::new(env.clone(), client.clone());

        let mut runner = Runner::new(env.clone());
        runner.add(UnservedObjects::new(&parts), Options::default());
        env.spawn("loops", runner.run(Cancel::new())).detach();
        Self {
            env,
            client,
            _parts: parts,
            _api: api,
        }
    }

    fn ingresses(&self) -> Api<Ingress> {
        Api::namespaced(self.client.clone(), "default")
    }

    async fn create_ingress(&self, name: &str) {
        let backend = json!({ "service": { "name": "web", "port": { "number": 80 } } });
        let ingress =
            json!({ "metadata": { "name": name }, "spec": { "defaultBackend": backend } });
        let ingress = from_value(ingress).unwrap();
        self.ingresses()
            .create(&Default::default(), &ingress)
            .await
            .unwrap();
    }

    async fn serve(&self, name: &str) {
        let status = json!({ "loadBalancer": { "ingress": [{ "ip": "192.0.2.1" }] } });
        let patch = Patch::Merge(json!({ "status": status }));
        self.ingresses()
            .patch_status(name, &Default::default(), &patch)
            .await
            .unwrap();
    }

    /// Lets `time` pass, and returns the object, the reason and the count of each event.
    async fn events_after(&self, time: Duration) -> Vec<String> {
        self.env.sleep(time).await;
        let events = Api::<Event>::all(self.client.clone());
        let events = events.list(&Default::default()).await.unwrap();
        let line = |event: Event| {
            let name = event.involved_object.name.unwrap();
            format!("{name} {} {}", event.reason.unwrap(), event.count.unwrap())
        };
        events.items.into_iter().map(line).collect()
    }
}

#[tokio::test(start_paused = true)]
async fn ingress_has_one_event_that_is_repeated_until_it_is_served() {
    let f = Fixture::start(|_| true).await;
    f.create_ingress("late").await;
    f.create_ingress("prompt").await;
    f.env.sleep(Duration::from_secs(2)).await;
    f.serve("prompt").await;

    assert_eq!(f.events_after(MINUTE).await, ["late NoIngressController 1"]);
    let repeated = ["late NoIngressController 2"];
    assert_eq!(f.events_after(REMINDER_INTERVAL).await, repeated);

    f.serve("late").await;
    assert_eq!(f.events_after(REMINDER_INTERVAL).await, repeated);
}

#[tokio::test(start_paused = true)]
async fn ingress_of_a_class_gets_a_warning_without_an_address_and_when_the_class_is_removed() {
    let f = Fixture::start(|_| true).await;
    let annotations = json!({ "ingressclass.kubernetes.io/is-default-class": "true" });
    let metadata = json!({ "name": "edge", "annotations": annotations });
    let class = json!({ "metadata": metadata, "spec": { "controller": "example.com/edge" } });
    let class = from_value(class).unwrap();
    let classes = Api::<IngressClass>::all(f.client.clone());
    classes.create(&Default::default(), &class).await.unwrap();
    f.env.sleep(MINUTE).await;
    f.create_ingress("web").await;
    assert_eq!(f.events_after(MINUTE).await, ["web NoAddress 1"]);

    f.serve("web").await;
    classes.delete("edge", &Default::default()).await.unwrap();

    let both = ["web NoAddress 1", "web NoIngressController 1"];
    assert_eq!(f.events_after(MINUTE).await, both);
    let events = Api::<Event>::all(f.client.clone());
    let events = events.list(&Default::default()).await.unwrap();
    let types = Vec::from_iter(events.into_iter().filter_map(|event| event.type_));
    assert_eq!(types, ["Warning", "Warning"]);
}

#[tokio::test(start_paused = true)]
async fn load_balancer_is_reported_by_a_server_without_ingresses() {
    let f = Fixture::start(|group| group != "networking.k8s.io").await;
    let spec = json!({ "type": "LoadBalancer", "ports": [{ "port": 80 }] });
    let service = from_value(json!({ "metadata": { "name": "web" }, "spec": spec })).unwrap();
    let services = Api::<Service>::namespaced(f.client.clone(), "default");
    services
        .create(&Default::default(), &service)
        .await
        .unwrap();

    assert_eq!(f.events_after(MINUTE).await, ["web NoLoadBalancer 1"]);
    assert_eq!(f.env.health().failure("watch"), None);
}
