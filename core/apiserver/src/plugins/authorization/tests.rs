use super::*;
use crate::request::{Query, Request};
use http::{HeaderMap, Method};

fn tree(json: serde_json::Value) -> Tree {
    Tree::from_serialize(&json).unwrap()
}

/// Returns an authorizer with the default roles.
fn authorizer() -> Authorizer {
    Authorizer::with_default_roles(&Table::default())
}

fn info(method: Method, uri: &str) -> Info {
    let uri: http::Uri = uri.parse().unwrap();
    Info::new(&method, &uri, &Query::parse(uri.query().unwrap_or("")))
}

fn request(who: Identity, method: Method, uri: &str) -> Request {
    Request::new(who, info(method, uri), Query::default(), HeaderMap::new())
}

#[test]
fn a_new_cluster_lets_everyone_see_health_and_users_discover() {
    let rbac = authorizer();
    let may = |who: Identity, uri| rbac.check(&who, &info(Method::GET, uri)).is_ok();
    assert!(may(Identity::anonymous(), "/version"));
    for private in ["/apis", "/metrics", "/healthz/etcd", "/readyz/etcd"] {
        assert!(!may(Identity::anonymous(), private), "{private}");
    }
    assert!(may(Identity::new("ann"), "/apis/apps/v1"));
    assert!(!may(Identity::new("ann"), "/api/v1/pods"));
    assert!(may(Identity::admin(), "/api/v1/pods"));
    let agent = Identity::new("system:node:n").group("system:nodes");
    assert!(may(agent.clone(), "/api/v1/nodes/n") && !may(agent.clone(), "/api/v1/nodes/m"));
    assert!(may(
        agent.clone(),
        "/api/v1/pods?fieldSelector=spec.nodeName%3Dn&watch=1"
    ));
    assert!(may(agent.clone(), "/api/v1/services") && !may(agent, "/api/v1/pods"));
    let scheduler = Identity::new("system:kube-scheduler");
    assert!(may(scheduler, "/api/v1/pods"));
}

#[test]
fn removed_or_changed_binding_no_longer_grants_access() {
    let rbac = authorizer();
    let what = info(Method::GET, "/api/v1/namespaces/a/configmaps/x");
    let bind = |user: &str| {
        tree(serde_json::json!({
            "roleRef": {"kind": "ClusterRole", "name": "system:aggregate-to-view"}, "subjects": [{"kind": "User", "name": user}]
        }))
    };
    let (ann, bob) = (Identity::new("ann"), Identity::new("bob"));
    rbac.observe(RBAC, "rolebindings", "a", "b", Some(&bind("ann")));
    assert_eq!(
        rbac.decide(&ann, &what).reason,
        r#"RBAC: allowed by RoleBinding "b/a" of ClusterRole "system:aggregate-to-view" to User "ann""#
    );
    let elsewhere = info(Method::GET, "/api/v1/namespaces/b/configmaps/x");
    assert!(!rbac.decide(&ann, &elsewhere).allowed);
    rbac.observe(RBAC, "rolebindings", "a", "b", Some(&bind("bob")));
    assert!(!rbac.decide(&ann, &what).allowed && rbac.decide(&bob, &what).allowed);
    rbac.observe(RBAC, "rolebindings", "a", "b", None);
    assert!(!rbac.decide(&bob, &what).allowed);
}

#[test]
fn binding_to_missing_role_is_reported_in_the_reason() {
    let rbac = authorizer();
    let binding = serde_json::json!({"roleRef": {"kind": "Role", "name": "gone"}, "subjects": [{"kind": "Group", "name": "system:authenticated"}]});
    rbac.observe(RBAC, "rolebindings", "a", "b", Some(&tree(binding)));
    let what = info(Method::DELETE, "/apis/apps/v1/namespaces/a/deployments/d");
    assert_eq!(
        rbac.check(&Identity::new("ann"), &what)
            .unwrap_err()
            .message,
        "deployments.apps \"d\" is forbidden: User \"ann\" cannot delete resource \"deployments\" in API group \"apps\" in the namespace \"a\": \
         RBAC: role.rbac.authorization.k8s.io \"gone\" not found"
    );
}

#[test]
#[allow(deprecated)]
fn role_beyond_the_writers_permissions_is_rejected() {
    let rbac = authorizer();
    let role = |rules: serde_json::Value| {
        tree(serde_json::json!({"metadata": {"name": "up"}, "rules": rules}))
    };
    let held = role(
        serde_json::json!([{"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get"]}]),
    );
    rbac.observe(RBAC, "roles", "a", "r", Some(&held));
    let binding = serde_json::json!({"roleRef": {"kind": "Role", "name": "r"}, "subjects": [{"kind": "User", "name": "ann"}]});
    rbac.observe(RBAC, "rolebindings", "a", "b", Some(&tree(binding)));
    let uri = "/apis/rbac.authorization.k8s.io/v1/namespaces/a/roles";
    let ann = request(Identity::new("ann"), Method::POST, uri);
    rbac.check_grant(&ann, &held, None).unwrap();
    let more = role(serde_json::json!([
        {"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["a"], "verbs": ["get", "list", "watch"]},
        {"apiGroups": ["apps"], "resources": ["deployments"], "verbs": ["create"]}
    ]));
    assert_eq!(
        rbac.check_grant(&ann, &more, None).unwrap_err().message,
        "roles.rbac.authorization.k8s.io \"up\" is forbidden: user \"ann\" (groups=[\"system:authenticated\"]) is attempting to grant RBAC \
         permissions not currently held:\n{APIGroups:[\"\"], Resources:[\"configmaps\"], ResourceNames:[\"a\"], Verbs:[\"list\" \"watch\"]}\n\
         {APIGroups:[\"apps\"], Resources:[\"deployments\"], Verbs:[\"create\"]}"
    );
    rbac.check_grant(&request(Identity::admin(), Method::POST, uri), &more, None)
        .unwrap();
    let mut owned = more.clone();
    let metadata = owned.get(owned.root(), "metadata").unwrap();
    owned.array_at(metadata, "finalizers");
    rbac.check_grant(&ann, &owned, Some(&more)).unwrap();
}

#[test]
#[allow(deprecated)]
fn access_reviews_cover_self_and_other_users() {
    let rbac = authorizer();
    let ask = |who: Identity, kind: &str, spec: serde_json::Value| {
        let uri = "/apis/authorization.k8s.io/v1/x";
        let review = tree(serde_json::json!({"kind": kind, "metadata": {}, "spec": spec}));
        rbac.review(&request(who, Method::POST, uri), kind, &review)
    };
    let pods = serde_json::json!({"resource": "pods", "verb": "list"});
    let self_review = ask(
        Identity::new("ann"),
        "SelfSubjectAccessReview",
        serde_json::json!({"resourceAttributes": pods}),
    );
    let self_review = self_review.unwrap();
    let allowed = |t: &Tree| t.path(&["status", "allowed"]).and_then(|a| t.bool(a));
    assert_eq!(allowed(&self_review), Some(false));
    let spec =
        serde_json::json!({"user": "x", "groups": ["system:masters"], "resourceAttributes": pods});
    let other = ask(Identity::admin(), "SubjectAccessReview", spec).unwrap();
    assert_eq!(allowed(&other), Some(true));
    let nothing = ask(
        Identity::admin(),
        "SubjectAccessReview",
        serde_json::json!({"user": "x"}),
    );
    assert_eq!(nothing.unwrap_err().code, 422);
    let rules = ask(
        Identity::new("ann"),
        "SelfSubjectRulesReview",
        serde_json::json!({"namespace": "a"}),
    )
    .unwrap();
    let resources = rules.path(&["status", "resourceRules"]).unwrap();
    assert_eq!(rules.len(resources), 2);
}
