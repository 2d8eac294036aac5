//! A custom controller. For each `WebApp` it runs a Deployment, reports the ready replicas, and
//! keeps a listing in `kube-public`, which a finalizer removes.
//!
//! - [`web_apps()`] uses Luthier's operator kit. `src/web_apps.rs` holds all of it.
//! - [`plain::run`] does the same with the `Controller` of kube-rs, and nothing from Luthier.
//!
//! `tests/in_process` runs both against a `TestCluster` with faults, in virtual time and without
//! sockets. `src/main.rs` runs either against the cluster in the kubeconfig:
//!
//! ```text
//! export KUBECONFIG=luthier-data/kubeconfig
//! cargo run -p luthier-example-controller            # or, with kube-rs alone: -- plain
//! kubectl apply -f examples/custom-controller/web-app.yaml
//! kubectl get webapps,deployments,pods
//! ```

pub mod plain;
mod web_apps;

pub use web_apps::{WebApp, WebAppSpec, WebAppStatus, apply, listed_app, web_apps};

use luthier::operator::{Env, Operator};

/// Returns the operator that `main` and the tests run.
pub fn operator(env: Env, client: kube::Client) -> Operator {
    Operator::new(env, client)
        .with_crd::<WebApp>()
        .with_loop(web_apps)
}
