//! The loop that customizes the cluster DNS from the ConfigMap `kube-system/coredns-custom`.

use k8s_openapi::{
    api::core::v1::{ConfigMap, Event, EventSource},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use kube::{Api, Resource, api::PostParams};
use luthier_core::{ControlLoop, Ctx, Next, Retry, Sources};
use luthier_env::{Check, Env, Impact, error_chain};
use luthier_kube::{ApiError, Informers, ObjectKey, Objects, time};
use luthier_macros::async_impl;
use luthier_net::{Error, ErrorKind};
use luthier_net_dns::Zone;
use std::{
    hash::{DefaultHasher, Hash, Hasher},
    net::IpAddr,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

const NAMESPACE: &str = "kube-system";
const NAME: &str = "coredns-custom";
const COMPONENT: &str = "cluster-dns";
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// A control loop that passes the ConfigMap `kube-system/coredns-custom` to [`Zone::customize`].
///
/// # Guarantees
/// - A ConfigMap with a mistake changes nothing. It gets the event `InvalidDNSConfig`, and fails
///   the health check `dns-config`. A valid change gets the event `DNSConfigApplied`, also if it
///   only takes a mistake back.
/// - All nodes give an event the same name, so each version of the ConfigMap gets it once.
/// - The zone keeps its customization until the API has been read, and loses it if there is no
///   ConfigMap.
#[derive(Debug)]
pub struct DnsCustomization {
    config_maps: Objects<ConfigMap>,
    zone: Zone,
    own_addresses: Vec<IpAddr>,
    node: String,
    check: Check,
    /// Whether the next valid version gets an event even if the zone has it already: after a
    /// mistake, and after an event that could not be created.
    owes_event: AtomicBool,
    informers: Informers,
}

/// The result of applying a ConfigMap, as its event reports it.
#[derive(Debug, Hash)]
enum Outcome {
    Applied,
    /// Applied, except for the parts that the text names.
    Incomplete(String),
    Refused(String),
}

impl Outcome {
    fn applied_to(zone: &Zone) -> Self {
        let warnings = zone.customization_warnings();
        if warnings.is_empty() {
            return Self::Applied;
        }
        Self::Incomplete(Vec::from_iter(warnings.iter().map(ToString::to_string)).join("; "))
    }
}

impl DnsCustomization {
    /// Creates the loop for the node called `node`, whose DNS is reached at `own_addresses`.
    ///
    /// The client must be allowed to list and watch that one ConfigMap, and to create events.
    pub fn new(
        env: &Env,
        informers: &Informers,
        node: impl Into<String>,
        zone: Zone,
        own_addresses: impl IntoIterator<Item = IpAddr>,
    ) -> Self {
        let selector = format!("metadata.namespace={NAMESPACE},metadata.name={NAME}");
        let check = env.check(
            "dns-config",
            format!("{NAMESPACE}/{NAME}"),
            Impact::Advisory,
        );
        Self {
            config_maps: informers.fields(&selector),
            zone,
            own_addresses: own_addresses.into_iter().collect(),
            node: node.into(),
            check: check.with_grace(Duration::ZERO),
            owes_event: AtomicBool::new(false),
            informers: informers.clone(),
        }
    }

    /// Creates the event, unless another node has.
    async fn report(&self, env: &Env, about: &ConfigMap, outcome: &Outcome) -> Result<(), Error> {
        let events = Api::<Event>::namespaced(self.informers.client().clone(), NAMESPACE);
        let event = event(env, &self.node, about, outcome);
        let params = PostParams::default();

        let why = match env
            .timeout(WRITE_TIMEOUT, events.create(&params, &event))
            .await
        {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(error)) if error.is_already_exists() => return Ok(()),
            Ok(Err(error)) => error_chain(&error),
            Err(_) => format!("not confirmed within {WRITE_TIMEOUT:?}"),
        };
        Err(failure("create an event for", why))
    }
}

#[async_impl]
impl ControlLoop for DnsCustomization {
    type Key = ();
    type Error = Error;

    fn name(&self) -> &'static str {
        "dns-customization"
    }

    fn sources(&self, sources: &mut Sources<()>) {
        sources.watch(&*self.config_maps, |_| vec![()]);
        // The ConfigMap of a restored customization may have been deleted since.
        sources.once(());
    }

    async fn reconcile(&self, cx: &Ctx, (): &()) -> Result<Next, Error> {
        let found = self.config_maps.get(&ObjectKey::new(NAMESPACE, NAME));

        let config_map = found.clone().unwrap_or_default();
        let zone = self.zone.clone();
        let own_addresses = self.own_addresses.clone();
        let applied = cx
            .env
            .blocking(move || apply(&config_map, &zone, &own_addresses));
        let outcome = applied.await.map_err(|e| failure("apply", e.to_string()))?;

        let owed = self
            .owes_event
            .load(Relaxed)
            .then(|| Outcome::applied_to(&self.zone));
        let outcome = outcome.or(owed);
        self.owes_event.store(outcome.is_some(), Relaxed);

        let is_refused = matches!(outcome, Some(Outcome::Refused(_)));
        match &outcome {
            Some(Outcome::Refused(cause)) => self.check.failed(cause),
            Some(Outcome::Applied | Outcome::Incomplete(_)) | None => self.check.passed(),
        }
        if let Some((config_map, outcome)) = found.zip(outcome) {
            self.report(&cx.env, &config_map, &outcome).await?;
        }
        self.owes_event.store(is_refused, Relaxed);
        Ok(Next::Done)
    }

    /// A backoff would also delay the next change.
    fn on_error(&self, (): &(), _: &Error) -> Retry {
        Retry::After(RETRY_INTERVAL)
    }
}

/// Returns `None` if the zone has this customization already.
fn apply(config_map: &ConfigMap, zone: &Zone, own_addresses: &[IpAddr]) -> Option<Outcome> {
    // kubectl puts a file there if it is not UTF-8.
    if let Some((key, _)) = config_map.binary_data.iter().flatten().next() {
        let cause = format!("key {key}: it is in binaryData; save the text as UTF-8, under data");
        return Some(Outcome::Refused(cause));
    }

    let texts = config_map.data.clone().unwrap_or_default();
    match zone.customize(texts, own_addresses) {
        Ok(has_changed) => has_changed.then(|| Outcome::applied_to(zone)),
        Err(error) => Some(Outcome::Refused(error.to_string())),
    }
}

/// Returns an event whose name depends on the ConfigMap's version and the outcome alone.
fn event(env: &Env, node: &str, about: &ConfigMap, outcome: &Outcome) -> Event {
    let mut hasher = DefaultHasher::new();
    (
        &about.metadata.uid,
        &about.metadata.resource_version,
        outcome,
    )
        .hash(&mut hasher);

    let (kind, reason, message) = match outcome {
        Outcome::Applied => {
            let message = "Cluster DNS uses this configuration".to_owned();
            ("Normal", "DNSConfigApplied", message)
        }
        Outcome::Incomplete(parts) => {
            let message = format!("Cluster DNS uses this configuration, except for {parts}");
            ("Warning", "DNSConfigApplied", message)
        }
        Outcome::Refused(cause) => {
            let message = format!("Cluster DNS keeps its last valid configuration: {cause}");
            ("Warning", "InvalidDNSConfig", message)
        }
    };

    let mut involved_object = about.object_ref(&());
    involved_object.resource_version = about.metadata.resource_version.clone();
    let now = time(env.wall());
    Event {
        metadata: ObjectMeta {
            name: Some(format!("{NAME}.{:016x}", hasher.finish())),
            ..ObjectMeta::default()
        },
        involved_object,
        type_: Some(kind.to_owned()),
        reason: Some(reason.to_owned()),
        message: Some(message),
        source: Some(EventSource {
            component: Some(COMPONENT.to_owned()),
            host: Some(node.to_owned()),
        }),
        reporting_component: Some(COMPONENT.to_owned()),
        reporting_instance: Some(node.to_owned()),
        first_timestamp: Some(now.clone()),
        last_timestamp: Some(now),
        count: Some(1),
        ..Event::default()
    }
}

fn failure(operation: &'static str, why: String) -> Error {
    let subject = format!("ConfigMap {NAMESPACE}/{NAME}");
    Error::new(ErrorKind::Failed(why), operation, subject)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn only_a_change_or_a_mistake_has_an_outcome() {
        let zone = Zone::new("cluster.local").unwrap();
        let outcome = |object| {
            let outcome = apply(
                &from_value(object).unwrap(),
                &zone,
                &[[10, 43, 0, 10].into()],
            );
            format!("{outcome:?}")
        };
        let valid = json!({ "data": { "a.override": "forward a.test 192.0.2.1" } });
        let looping = json!({ "data": { "a.override": "\nforward a.test 10.43.0.10" } });
        let binary = json!({ "binaryData": { "b.server": "//5hAA==" } });

        assert_eq!(outcome(json!({})), "None");
        assert_eq!(outcome(valid.clone()), "Some(Applied)");
        assert!(outcome(looping).contains("key a.override, line 2: `10.43.0.10`"));
        assert!(outcome(binary).contains("key b.server: it is in binaryData"));
        assert_eq!(outcome(valid), "None");
        assert_eq!(outcome(json!({})), "Some(Applied)");
    }

    #[test]
    fn all_nodes_give_the_event_of_one_version_the_same_name() {
        let name = |node, version| {
            let metadata = json!({ "name": NAME, "uid": "u", "resourceVersion": version });
            let about = from_value(json!({ "metadata": metadata })).unwrap();
            let refused = Outcome::Refused("a cause".into());
            event(&Env::real(), node, &about, &refused).metadata.name
        };

        assert_eq!(name("n1", "7"), name("n2", "7"));
        assert_ne!(name("n1", "7"), name("n1", "8"));
    }
}
