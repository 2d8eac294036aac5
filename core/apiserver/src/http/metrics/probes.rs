//! The results of health probes, for `/metrics/slis`.
//!
//! Source: `k8s.io/component-base/metrics/prometheus/slis/metrics.go`.

use luthier_core::MetricSet;
use luthier_env::{Health, lock};
use std::{collections::BTreeMap, sync::Mutex};

/// The results by check and endpoint.
#[derive(Debug, Default)]
pub(crate) struct Probes(Mutex<BTreeMap<(&'static str, String), Results>>);

#[derive(Debug, Default)]
struct Results {
    last_passed: bool,
    successes: u64,
    errors: u64,
}

impl Probes {
    /// Records the state of each check at a probe of `healthz`, `livez` or `readyz`.
    pub(crate) fn record(&self, health: &Health, endpoint: &str) {
        let checks = health.metrics().into_iter().filter(|_| endpoint != "livez");
        let checks = checks.map(|(name, check)| (name, check.failing == 0));
        let mut all = lock(&self.0);
        for (name, passed) in checks.chain([("ping", true)]) {
            let results = all.entry((name, endpoint.to_owned())).or_default();
            results.last_passed = passed;
            results.successes += u64::from(passed);
            results.errors += u64::from(!passed);
        }
    }

    pub(crate) fn render(&self) -> String {
        let all = lock(&self.0);
        let each = all
            .iter()
            .map(|((name, endpoint), r)| ([("name", *name), ("type", endpoint.as_str())], r));
        let totals = each.clone().flat_map(|([name, endpoint], r)| {
            [("success", r.successes), ("error", r.errors)]
                .map(|(status, n)| ([name, ("status", status), endpoint], n as f64))
        });
        MetricSet::default()
            .with_gauge(
                "kubernetes_healthcheck",
                "1 if a check passed at the last probe",
                each.map(|(labels, r)| (labels, f64::from(r.last_passed))),
            )
            .with_counter(
                "kubernetes_healthchecks_total",
                "Results of a check at all probes",
                totals,
            )
            .to_string()
    }
}
