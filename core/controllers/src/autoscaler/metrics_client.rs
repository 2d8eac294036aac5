//! Requests to the resource, custom and external metrics APIs. Values are in thousandths.
//!
//! Source: `pkg/controller/podautoscaler/metrics/client.go`.

use super::{
    Outcome, cause_of,
    replicas::{PodValue, PodValues},
};
use jiff::Timestamp;
use k8s_openapi::{
    api::autoscaling::v2::MetricIdentifier, apimachinery::pkg::api::resource::Quantity,
};
use kube::{
    Client,
    api::GetParams,
    core::{Request, Selector},
    discovery::ApiResource,
};
use luthier_apimachinery::duration;
use luthier_kube::ParsedQuantity;
use serde::Deserialize;
use serde_json::Value;

const CUSTOM_GROUP: &str = "custom.metrics.k8s.io";
/// The fields that are read here are the same in both versions.
const CUSTOM_VERSIONS: [&str; 2] = ["v1beta2", "v1beta1"];

/// A client for the metrics of one namespace.
#[derive(Clone, Copy)]
pub(super) struct MetricsClient<'a> {
    pub(super) client: &'a Client,
    pub(super) namespace: &'a str,
}

impl MetricsClient<'_> {
    /// Returns the usage of a resource by the selected pods, or by one container of each.
    pub(super) async fn resource(
        self,
        selector: &str,
        resource: &str,
        container: Option<&str>,
    ) -> Outcome<PodValues> {
        let query = [("labelSelector", selector)];
        let list = self.get("metrics.k8s.io/v1beta1", &["pods"], &query).await;
        let of_pod = |pod: &Value| {
            let containers = pod["containers"].as_array()?.iter();
            let counted = containers.filter(|c| container.is_none_or(|only| c["name"] == only));
            let each: Option<Vec<i64>> = counted.map(|c| milli(&c["usage"][resource])).collect();
            let value = each?.into_iter().reduce(i64::saturating_add)?;
            let end: Timestamp = pod["timestamp"].as_str()?.parse().ok()?;
            let since = end
                .checked_sub(duration::parse(pod["window"].as_str()?).ok()?)
                .ok()?;
            let cpu_since = (resource == "cpu").then_some(since);
            Some((
                pod["metadata"]["name"].as_str()?.to_owned(),
                PodValue { value, cpu_since },
            ))
        };
        Ok(items("resource", list)?.iter().filter_map(of_pod).collect())
    }

    /// Returns a custom metric of the selected pods.
    pub(super) async fn pods(
        self,
        selector: &str,
        metric: &MetricIdentifier,
    ) -> Outcome<PodValues> {
        let list = self.get_custom(&["pods", "*"], selector, metric).await;
        let of_pod = |item: &Value| {
            let name = item["describedObject"]["name"].as_str().unwrap_or_default();
            Ok((
                name.to_owned(),
                PodValue {
                    value: value_of(item)?,
                    cpu_since: None,
                },
            ))
        };
        items("custom", list)?.iter().map(of_pod).collect()
    }

    /// Returns a custom metric of one object.
    pub(super) async fn object(
        self,
        kind: &ApiResource,
        name: &str,
        metric: &MetricIdentifier,
    ) -> Outcome<i64> {
        let qualified = format!("{}.{}", kind.plural, kind.group);
        let list = match qualified.trim_end_matches('.') {
            // The name is ignored, so that an autoscaler cannot read another namespace.
            "namespaces" => self.get_custom(&["metrics"], "", metric).await,
            resource => self.get_custom(&[resource, name], "", metric).await,
        };
        match &items("custom", list)?[..] {
            [item] => value_of(item),
            all => Err(format!(
                "the custom metrics API returned {} values, expected one",
                all.len()
            )),
        }
    }

    /// Returns the sum of the series of an external metric.
    pub(super) async fn external(self, metric: &MetricIdentifier) -> Outcome<i64> {
        let selector = selector_of(metric)?;
        let query = [("labelSelector", &*selector)];
        let list = self
            .get("external.metrics.k8s.io/v1beta1", &[&metric.name], &query)
            .await;
        let add = |sum: i64, item: &Value| Ok(sum.saturating_add(value_of(item)?));
        items("external", list)?.iter().try_fold(0, add)
    }

    async fn get_custom(
        self,
        path: &[&str],
        selector: &str,
        metric: &MetricIdentifier,
    ) -> Outcome<Value> {
        let groups = self
            .client
            .list_api_groups()
            .await
            .map_err(cause_of)?
            .groups;
        let group = groups.iter().find(|group| group.name == CUSTOM_GROUP);
        let version = group.and_then(|group| {
            let mut versions = group.preferred_version.iter().chain(&group.versions);
            versions.find(|v| CUSTOM_VERSIONS.contains(&&*v.version))
        });
        let version =
            version.ok_or(format!("no custom metrics API ({CUSTOM_GROUP}) registered"))?;
        let series = selector_of(metric)?;
        let query = [
            ("labelSelector", selector),
            ("metricLabelSelector", &series),
        ];
        self.get(
            &version.group_version,
            &[path, &[&metric.name]].concat(),
            &query,
        )
        .await
    }

    async fn get(
        self,
        api_version: &str,
        segments: &[&str],
        query: &[(&str, &str)],
    ) -> Outcome<Value> {
        // Names come from the autoscaler's author, so each is validated and escaped as a segment.
        let below = |path: &str, segment: &str| {
            let request = Request::new(path).get(segment, &GetParams::default());
            request.map_err(|error| format!("invalid name {segment:?}: {error}"))
        };
        let mut request = below(&format!("/apis/{api_version}/namespaces"), self.namespace)?;
        for segment in segments {
            request = below(request.uri().path(), segment)?;
        }
        let query = form_urlencoded::Serializer::new(String::new())
            .extend_pairs(query.iter().filter(|(_, value)| !value.is_empty()))
            .finish();
        let uri = format!("{}?{query}", request.uri().path()).parse();
        *request.uri_mut() = uri.map_err(|error| format!("invalid request: {error}"))?;
        self.client.request(request).await.map_err(cause_of)
    }
}

/// Returns the label selector of a metric's series as text; empty if it has none.
pub(super) fn selector_of(metric: &MetricIdentifier) -> Outcome<String> {
    let selector = Selector::try_from(metric.selector.clone().unwrap_or_default());
    selector
        .map(|s| s.to_string())
        .map_err(|error| format!("invalid metric selector: {error}"))
}

fn items(api: &str, list: Outcome<Value>) -> Outcome<Vec<Value>> {
    let mut list =
        list.map_err(|cause| format!("unable to fetch metrics from {api} metrics API: {cause}"))?;
    match list.get_mut("items").map(Value::take) {
        Some(Value::Array(items)) if !items.is_empty() => Ok(items),
        _ => Err(format!("no metrics returned from {api} metrics API")),
    }
}

fn value_of(item: &Value) -> Outcome<i64> {
    milli(&item["value"]).ok_or_else(|| format!("the value {} is not a quantity", item["value"]))
}

fn milli(quantity: &Value) -> Option<i64> {
    ParsedQuantity::of(&Quantity::deserialize(quantity).ok()?).map(ParsedQuantity::to_milli)
}
