//! The controllers' identities. Every test runs under them, and fails if a role lacks a permission.

use crate::harness::TestCluster;
use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, RoleBinding};
use kube::{Api, Client, client::Body};
use luthier_controllers::{ControllerContext, service_accounts};
use luthier_core::Runner;
use std::{cell::RefCell, collections::BTreeSet};

thread_local! {
    /// Each test has one thread. A panic in a request would be caught by the runner.
    static DENIALS: RefCell<BTreeSet<String>> = const { RefCell::new(BTreeSet::new()) };
}

/// Adds the controllers, each as its service account. The context's client must be an
/// administrator's; the faults that it injects still apply.
pub fn register(runner: &mut Runner, context: &ControllerContext) {
    let admin = context.client.clone();
    let mut context = context.clone();
    context.client = acting_as(admin.clone(), "system:kube-controller-manager".into());
    let context = context.with_service_accounts(move |account| {
        assert!(
            service_accounts().any(|listed| listed == account),
            "{account} is not listed"
        );
        acting_as(
            admin.clone(),
            format!("system:serviceaccount:kube-system:{account}"),
        )
    });
    luthier_controllers::register(runner, &context);
}

pub fn assert_nothing_was_denied() {
    let denials = DENIALS.take();
    assert!(
        denials.is_empty(),
        "a controller exceeded its role: {denials:#?}"
    );
}

fn acting_as(admin: Client, user: String) -> Client {
    let service = tower::service_fn(move |mut request: http::Request<Body>| {
        let admin = admin.clone();
        request
            .headers_mut()
            .insert("impersonate-user", user.parse().unwrap());
        async move {
            let response = admin.send(request).await?;
            if response.status() != http::StatusCode::FORBIDDEN {
                return Ok::<_, kube::Error>(response);
            }

            // Quotas and terminating namespaces also respond with 403.
            let (head, body) = response.into_parts();
            let bytes = body.collect_bytes().await?;
            let text = String::from_utf8_lossy(&bytes).into_owned();
            if text.contains("system:serviceaccount:kube-system:")
                || text.contains("forbidden: User")
                || text.contains("not permitted")
            {
                DENIALS.with_borrow_mut(|all| all.insert(text));
            }
            Ok(http::Response::from_parts(head, Body::from(bytes)))
        }
    });
    Client::new(service, "default")
}

#[tokio::test(start_paused = true)]
async fn every_service_account_is_bound_to_a_role() {
    let w = TestCluster::start(0).await;
    let all = Default::default();
    let global = Api::<ClusterRoleBinding>::all(w.client.clone())
        .list(&all)
        .await
        .unwrap();
    let local = Api::<RoleBinding>::all(w.client.clone())
        .list(&all)
        .await
        .unwrap();
    let subjects = global
        .into_iter()
        .filter_map(|b| b.subjects)
        .chain(local.into_iter().filter_map(|b| b.subjects));
    let bound = BTreeSet::from_iter(subjects.flatten().map(|subject| subject.name));
    for account in service_accounts() {
        assert!(bound.contains(account), "{account} has no role");
    }
}

#[tokio::test(start_paused = true)]
#[should_panic(expected = "a controller exceeded its role")]
async fn denied_request_fails_its_test() {
    let w = TestCluster::start(0).await;
    let bindings = Api::<ClusterRoleBinding>::all(w.client.clone());
    bindings
        .delete("system:controller:ttl-controller", &Default::default())
        .await
        .unwrap();
    w.add_node("n0").await;
    w.env.sleep(std::time::Duration::from_secs(5)).await;
}
