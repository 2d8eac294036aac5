//! Evaluates the metrics in an autoscaler's spec: a replica count and a status for each.
//!
//! Source: `computeReplicasForMetrics` in `pkg/controller/podautoscaler/horizontal.go`.

use super::{
    AutoscalerController, Outcome,
    metrics_client::{MetricsClient, selector_of},
    replicas::{Calculator, Level, PodTarget},
    report::{Report, SCALING_ACTIVE},
};
use k8s_openapi::{
    api::autoscaling::v2::{
        ExternalMetricSource, MetricSpec, MetricStatus, MetricTarget, MetricValueStatus,
        ObjectMetricSource, PodsMetricSource,
    },
    apimachinery::pkg::api::resource::Quantity,
};
use luthier_apimachinery::quantity;
use luthier_kube::ParsedQuantity;
use std::time::Duration;

/// The time for reading one metric, after which the others still count.
const METRIC_TIMEOUT: Duration = Duration::from_secs(8);
const NO_TARGET: &str = "invalid metric source: it has no positive target of a supported type";

/// The result of one metric.
struct Proposal {
    replicas: i32,
    /// The metric's name in events and conditions.
    name: String,
    current: MetricValueStatus,
}

/// The evaluator of one autoscaler's metrics at one sync.
pub(super) struct Evaluator<'a> {
    pub(super) controller: &'a AutoscalerController,
    pub(super) namespace: &'a str,
    pub(super) selector: &'a str,
    pub(super) calculator: Calculator<'a>,
}

impl Evaluator<'_> {
    /// Returns the highest count that a metric proposes, and the name of that metric. While a
    /// metric fails, the others may add replicas but not remove any.
    pub(super) async fn highest(&self, report: &mut Report<'_>) -> Outcome<(i32, String)> {
        let specs = report
            .autoscaler
            .spec
            .metrics
            .as_deref()
            .unwrap_or_default();
        let results = crate::live::concurrently(Vec::from_iter(specs.iter().map(|spec| {
            self.controller
                .env
                .timeout(METRIC_TIMEOUT, self.evaluate(spec))
        })));
        let mut highest = None::<(i32, String)>;
        let mut failures = vec![];
        for (spec, result) in specs.iter().zip(results.await) {
            let status = match result
                .unwrap_or_else(|_| Err(format!("no response within {METRIC_TIMEOUT:?}")))
            {
                Ok(Proposal {
                    replicas,
                    name,
                    current,
                }) => {
                    if highest.as_ref().is_none_or(|(most, _)| replicas > *most) {
                        highest = Some((replicas, name));
                    }
                    status_of(spec, current)
                }
                Err(cause) => {
                    let reason = format!("FailedGet{}Metric", spec.type_);
                    report.warn(&reason, &cause);
                    failures.push((reason, cause));
                    // Clients match statuses to specs by position.
                    MetricStatus::default()
                }
            };
            report
                .status
                .current_metrics
                .get_or_insert_default()
                .push(status);
        }
        let is_safe = |replicas| failures.is_empty() || replicas >= self.calculator.spec_replicas;
        if let Some((replicas, name)) = highest.filter(|(replicas, _)| is_safe(*replicas)) {
            let message =
                format!("the HPA was able to successfully calculate a replica count from {name}");
            report.set(SCALING_ACTIVE, true, "ValidMetricFound", message);
            return Ok((replicas, name));
        }
        let (reason, cause) = failures.first().ok_or("the autoscaler has no metrics")?;
        let message = format!("the HPA was unable to compute the replica count: {cause}");
        report.set(SCALING_ACTIVE, false, reason, message);
        let (failed, all) = (failures.len(), specs.len());
        Err(format!(
            "invalid metrics ({failed} invalid out of {all}), first error is: {cause}"
        ))
    }

    /// Evaluates a metric. The API server ensures that only the source of its type is set.
    async fn evaluate(&self, spec: &MetricSpec) -> Outcome<Proposal> {
        if let Some(source) = &spec.resource {
            self.resource(&source.name, None, &source.target).await
        } else if let Some(source) = &spec.container_resource {
            self.resource(&source.name, Some(&source.container), &source.target)
                .await
        } else if let Some(source) = &spec.pods {
            self.pods(source).await
        } else if let Some(source) = &spec.object {
            self.object(source).await
        } else if let Some(source) = &spec.external {
            self.external(source).await
        } else {
            Err(format!("unknown metric source type {:?}", spec.type_))
        }
    }

    async fn resource(
        &self,
        resource: &str,
        container: Option<&str>,
        target: &MetricTarget,
    ) -> Outcome<Proposal> {
        let (target, aspect, name) =
            match (milli(&target.average_value), target.average_utilization) {
                (Some(average), _) => (
                    PodTarget::Average(average),
                    "usage",
                    format!("{resource} resource"),
                ),
                (None, Some(percent)) => {
                    let of = container.map_or("", |_| " container");
                    let name =
                        format!("{resource}{of} resource utilization (percentage of request)");
                    (
                        PodTarget::Utilization {
                            percent,
                            resource,
                            container,
                        },
                        "utilization",
                        name,
                    )
                }
                (None, None) => return Err(NO_TARGET.to_owned()),
            };
        let values = self
            .client()
            .resource(self.selector, resource, container)
            .await;
        let (replicas, level) = values
            .map_err(|cause| format!("unable to get metrics for resource {resource}: {cause}"))
            .and_then(|values| self.calculator.for_pods(&values, target))
            .map_err(|cause| format!("failed to get {resource} {aspect}: {cause}"))?;
        Ok(Proposal {
            replicas,
            name,
            current: average_status(level, resource == "memory"),
        })
    }

    async fn pods(&self, source: &PodsMetricSource) -> Outcome<Proposal> {
        let name = &source.metric.name;
        let target = PodTarget::Average(milli(&source.target.average_value).ok_or(NO_TARGET)?);
        let values = self.client().pods(self.selector, &source.metric).await;
        let values = values.map_err(|cause| format!("unable to get metric {name}: {cause}"))?;
        let (replicas, level) = self.calculator.for_pods(&values, target)?;
        Ok(Proposal {
            replicas,
            name: format!("pods metric {name}"),
            current: average_status(level, false),
        })
    }

    async fn object(&self, source: &ObjectMetricSource) -> Outcome<Proposal> {
        let object = &source.described_object;
        let name = &source.metric.name;
        let failed = |cause| {
            format!(
                "unable to get metric {name} of {} {}: {cause}",
                object.kind, object.name
            )
        };
        let kind = self.controller.resource_of(object).await.map_err(failed)?;
        let value = self
            .client()
            .object(&kind, &object.name, &source.metric)
            .await;
        let (name, is_shared) = (
            format!("{} metric {name}", object.kind),
            source.target.type_ == "AverageValue",
        );
        self.single(name, value.map_err(failed)?, &source.target, is_shared)
    }

    async fn external(&self, source: &ExternalMetricSource) -> Outcome<Proposal> {
        let name = format!(
            "external metric {}({})",
            source.metric.name,
            selector_of(&source.metric)?
        );
        let value = self.client().external(&source.metric).await;
        let value = value.map_err(|cause| format!("unable to get {name}: {cause}"))?;
        self.single(
            name,
            value,
            &source.target,
            source.target.average_value.is_some(),
        )
    }

    /// Evaluates one value for the whole workload, which its replicas may share.
    fn single(
        &self,
        name: String,
        value: i64,
        target: &MetricTarget,
        is_shared: bool,
    ) -> Outcome<Proposal> {
        let mut current = MetricValueStatus::default();
        let replicas = if is_shared {
            let target = milli(&target.average_value).ok_or(NO_TARGET)?;
            let (replicas, average) = self.calculator.for_shared_value(value, target);
            current.average_value = canonical(average, false);
            replicas
        } else {
            current.value = canonical(value, false);
            self.calculator
                .for_value(value, milli(&target.value).ok_or(NO_TARGET)?)?
        };
        Ok(Proposal {
            replicas,
            name,
            current,
        })
    }

    fn client(&self) -> MetricsClient<'_> {
        MetricsClient {
            client: self.controller.writer.client(),
            namespace: self.namespace,
        }
    }
}

fn status_of(spec: &MetricSpec, current: MetricValueStatus) -> MetricStatus {
    let spec = spec.clone();
    let mut status = MetricStatus {
        type_: spec.type_,
        ..Default::default()
    };
    if let Some(source) = spec.resource {
        let s = status.resource.get_or_insert_default();
        (s.name, s.current) = (source.name, current);
    } else if let Some(source) = spec.container_resource {
        let s = status.container_resource.get_or_insert_default();
        (s.name, s.container, s.current) = (source.name, source.container, current);
    } else if let Some(source) = spec.pods {
        let s = status.pods.get_or_insert_default();
        (s.metric, s.current) = (source.metric, current);
    } else if let Some(source) = spec.object {
        let s = status.object.get_or_insert_default();
        (s.metric, s.described_object, s.current) =
            (source.metric, source.described_object, current);
    } else if let Some(source) = spec.external {
        let s = status.external.get_or_insert_default();
        (s.metric, s.current) = (source.metric, current);
    }
    status
}

fn average_status(level: Level, is_bytes: bool) -> MetricValueStatus {
    MetricValueStatus {
        average_utilization: level.utilization,
        average_value: canonical(level.average, is_bytes),
        ..Default::default()
    }
}

/// Formats thousandths as the API server stores them, so that an unchanged status compares equal.
fn canonical(milli: i64, is_bytes: bool) -> Option<Quantity> {
    let style = quantity::parse(if is_bytes { "1Ki" } else { "1" })?;
    let text = style
        .with_nano(ParsedQuantity::milli(milli).to_nano())
        .to_string();
    Some(Quantity(quantity::canonicalize(&text).ok()?.into_owned()))
}

fn milli(target: &Option<Quantity>) -> Option<i64> {
    Some(ParsedQuantity::of(target.as_ref()?)?.to_milli()).filter(|milli| *milli > 0)
}
