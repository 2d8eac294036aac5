//! The metrics of a node's certificates (Kubernetes: pkg/kubelet/certificate/kubelet.go).

use super::Access;
use luthier_core::MetricRecorder;
use luthier_env::Env;
use luthier_pki::Validity;
use std::sync::atomic::{AtomicU64, Ordering};

/// Adds the remaining lifetime of each certificate that the node has, and its failed renewals.
pub(super) fn add(recorder: &MetricRecorder, env: &Env, access: &Access) {
    let clock = env.clone();
    let serving = access.serving.clone();
    recorder.add_source(move |set| {
        set.with_gauge(
            "kubelet_certificate_manager_server_ttl_seconds",
            "Time until the serving certificate expires",
            serving.validity().map(|v| ([], seconds_left(&clock, v))),
        )
    });

    // The node of a server has no client certificate, and signs its serving certificate itself.
    let Some(renewal) = access.certificates.renewal() else {
        return;
    };
    let clock = env.clone();
    let join = renewal.join.clone();
    let failures = renewal.failures.clone();
    recorder.add_source(move |set| {
        // A file that cannot be read also fails the renewal, which reports it.
        let validity = join.client_validity().unwrap_or_default();
        let sample = |count: &AtomicU64| [([], count.load(Ordering::Relaxed) as f64)];
        set.with_gauge(
            "kubelet_certificate_manager_client_ttl_seconds",
            "Time until the client certificate expires",
            validity.map(|v| ([], seconds_left(&clock, v))),
        )
        .with_counter(
            "kubelet_certificate_manager_client_expiration_renew_errors",
            "Number of failed attempts to renew the client certificate",
            sample(&failures.client),
        )
        .with_counter(
            "kubelet_server_expiration_renew_errors",
            "Number of failed attempts to renew the serving certificate",
            sample(&failures.serving),
        )
    });
}

/// Returns whole seconds, which are negative once the certificate has expired.
fn seconds_left(env: &Env, validity: Validity) -> f64 {
    ((validity.until.0 as f64 - env.wall().0 as f64) / 1e9).trunc()
}
