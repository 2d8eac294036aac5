//! CPU and memory from the metrics API, with the recent history of nodes.

use crate::{
    api::{Api, Fields},
    error::Result,
    session::Session,
};
use luthier_apimachinery::quantity;
use luthier_env::{MonotonicTime, lock};
use maud::{Markup, html};
use serde_json::Value;
use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak},
    time::Duration,
};

pub(crate) const METRICS: &str = "/apis/metrics.k8s.io/v1beta1";
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
const HISTORY_LENGTH: Duration = Duration::from_secs(15 * 60);

/// Amounts in cores and bytes.
#[derive(Clone, Copy)]
pub(crate) struct Usage {
    pub(crate) cpu: f64,
    pub(crate) memory: f64,
}

impl Usage {
    pub(crate) fn of(resources: &Value) -> Self {
        let amount = |name| quantity::parse(resources.text(name)).map_or(0, |q| q.nano());
        Self {
            cpu: amount("/cpu") as f64 / 1e9,
            memory: amount("/memory") as f64 / 1e9,
        }
    }
}

type Samples = Vec<(MonotonicTime, Usage)>;

/// The samples of each node. They are taken with the credentials of a user who has looked at them,
/// and shown only to users who can list the current ones.
#[derive(Default)]
pub(crate) struct History {
    nodes: Mutex<BTreeMap<String, Samples>>,
    /// The session that the sampling task uses. `None` if no task runs.
    viewer: Mutex<Option<Weak<Session>>>,
}

impl History {
    /// Returns the samples of the nodes that report now, and keeps sampling while `session` lasts.
    pub(crate) async fn read(
        self: &Arc<Self>,
        api: &Api,
        session: &Arc<Session>,
    ) -> Result<BTreeMap<String, Samples>> {
        let samples = self.sample(api).await?;
        if lock(&self.viewer)
            .replace(Arc::downgrade(session))
            .is_none()
        {
            let history = self.clone();
            let env = session.api.env.clone();
            let sampling = async move {
                loop {
                    env.sleep(SAMPLE_INTERVAL).await;
                    let Some(api) = history.viewer() else { break };
                    if let Err(error) = history.sample(&api).await {
                        tracing::debug!(%error, "cannot sample the nodes' usage");
                    }
                }
            };
            session.api.env.spawn("console/usage", sampling).detach();
        }
        Ok(samples)
    }

    fn viewer(&self) -> Option<Api> {
        let mut viewer = lock(&self.viewer);
        let session = viewer.take()?.upgrade().filter(|s| s.is_valid())?;
        *viewer = Some(Arc::downgrade(&session));
        Some(session.api.clone())
    }

    async fn sample(&self, api: &Api) -> Result<BTreeMap<String, Samples>> {
        let list = api.get(&format!("{METRICS}/nodes")).await?;
        let mut nodes = lock(&self.nodes);
        let now = api.env.now();
        let mut reporting = BTreeMap::new();
        nodes.retain(|_, samples| {
            samples.retain(|(at, _)| now - *at <= HISTORY_LENGTH);
            !samples.is_empty()
        });
        for node in list.items("/items") {
            let name = node.text("/metadata/name");
            let samples = nodes.entry(name.into()).or_default();
            if samples
                .last()
                .is_none_or(|(at, _)| now - *at >= SAMPLE_INTERVAL)
            {
                samples.push((now, Usage::of(&node["usage"])));
            }
            reporting.insert(name.to_owned(), samples.clone());
        }
        Ok(reporting)
    }
}

pub(crate) fn cores(amount: f64) -> String {
    format!("{}", (amount * 100.0).round() / 100.0)
}

pub(crate) fn bytes(amount: f64) -> String {
    match amount / f64::from(1 << 20) {
        mebibytes @ ..1024.0 => format!("{mebibytes:.0} MiB"),
        mebibytes => format!("{:.1} GiB", mebibytes / 1024.0),
    }
}

/// Renders a bar and a plot for each of CPU and memory, relative to what the node can allocate.
pub(crate) fn gauges(node: &Value, samples: Option<&Samples>) -> Markup {
    let total = Usage::of(&node["status"]["allocatable"]);
    let samples = samples.map_or(&[][..], Vec::as_slice);
    html! {
        div.gauges {
            (gauge("CPU", samples, total, |usage| usage.cpu, cores))
            (gauge("Memory", samples, total, |usage| usage.memory, bytes))
        }
    }
}

fn gauge(
    name: &str,
    samples: &[(MonotonicTime, Usage)],
    total: Usage,
    amount: fn(Usage) -> f64,
    format: fn(f64) -> String,
) -> Markup {
    let (Some(&(start, first)), Some(&(end, last))) = (samples.first(), samples.last()) else {
        return html! { div.gauge { p { b { (name) } span { "no data" } } } };
    };
    let percent = |usage| (100.0 * amount(usage) / amount(total)).min(100.0).round();
    let point = |x: f64, usage| format!("{x:.1},{} ", 100.0 - percent(usage));
    let seconds = (end - start).as_secs_f64().max(1.0);
    let mut line = point(0.0, first);
    for &(at, usage) in samples {
        line += &point(100.0 - 100.0 * (end - at).as_secs_f64() / seconds, usage);
    }
    let span = format!("{name} in the last {} min", (seconds / 60.0).ceil());
    html! {
        div.gauge.high[percent(last) >= 90.0] {
            p { b { (name) } span { (format(amount(last))) " of " (format(amount(total))) } }
            progress max="100" value=(percent(last)) aria-label=(name) {}
            svg viewBox="0 0 100 100" preserveAspectRatio="none" role="img" {
                title { (span) }
                polygon points={ "0,100 " (line) "100,100" } {}
                polyline points=(line) {}
            }
        }
    }
}
