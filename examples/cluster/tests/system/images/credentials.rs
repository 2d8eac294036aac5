//! The node's credentials: Docker's configuration, its helpers, and credential providers.

use super::{PRIVATE, archive, outcome, registries, sandbox};

const PUBLIC: &str = "127.0.0.1:5000/app:1";
/// The `auths` of the user `u` with the password `secret`.
const DOCKER_CONFIG: &str = r#"{"auths": {"127.0.0.1:5001": {"auth": "dTpzZWNyZXQ="}}}"#;

const HELPER: &str = r#"#!/bin/sh
case "$1 $(cat)" in
    "get 127.0.0.1:5001") echo '{"Username": "u", "Secret": "secret"}' ;;
    *) echo "credentials not found in native keychain"; exit 1 ;;
esac"#;

/// Answers only after the registry has refused a pull without credentials, or never.
const SLOW_HELPER: &str = r#"#!/bin/sh
echo $$ > slow.pid
until grep -q '/v2/app/manifests/slow .* 401' registry/private.log; do sleep 0.1; done
echo '{"Username": "u", "Secret": "secret"}'"#;

const PROVIDER: &str = r#"#!/bin/sh
cat >> "$(dirname "$0")/requests"
cat <<EOF
{"apiVersion": "credentialprovider.kubelet.k8s.io/v1", "kind": "CredentialProviderResponse",
 "cacheKeyType": "Registry", "auth": {"127.0.0.1:5001": {"username": "$1", "password": "$PASSWORD"}}}
EOF"#;

const PROVIDER_CONFIG: &str = "
apiVersion: kubelet.config.k8s.io/v1
kind: CredentialProviderConfig
providers:
  - name: provider
    apiVersion: credentialprovider.kubelet.k8s.io/v1
    matchImages: ['127.0.0.1:5001']
    defaultCacheDuration: 12h
    args: [u]
    env: [{name: PASSWORD, value: secret}]
";

const PROVIDER_FLAGS: [&str; 2] = [
    "--image-credential-provider-config=providers.yaml",
    "--kubelet-arg=image-credential-provider-bin-dir=bin",
];

#[test]
fn image_pull_uses_docker_config_and_outlasts_missing_and_hanging_helpers() {
    let sandbox = sandbox();
    let (open, _private) = registries(&sandbox);
    for name in [PRIVATE, "127.0.0.1:5001/app:slow"] {
        open.push(&archive(name, "content")).unwrap();
    }
    sandbox.file("bin/docker-credential-good", HELPER);
    sandbox.file("bin/docker-credential-slow", SLOW_HELPER);
    sandbox.sh("chmod +x bin/*");
    let pull = |name: &str| format!("env -u DOCKER_CONFIG luthier image pull {name} -d data");
    let use_store = |name: &str| {
        sandbox.file(
            ".docker/config.json",
            format!(r#"{{"credsStore": "{name}"}}"#),
        );
    };

    use_store("absent");
    let error = sandbox.fails(&pull(&format!("{PRIVATE} {PUBLIC}")));
    assert!(
        error.contains("401 Unauthorized; the credential helper"),
        "{error}"
    );
    assert!(sandbox.sh("luthier image list -d data").contains(PUBLIC));

    sandbox.file("elsewhere/config.json", DOCKER_CONFIG);
    let pulled = sandbox.sh(&format!(
        "DOCKER_CONFIG=elsewhere luthier image pull {PRIVATE} -d data"
    ));
    assert!(
        pulled.starts_with(&format!("pulled {PRIVATE} (sha256:")),
        "{pulled}"
    );

    use_store("good");
    sandbox.sh(&pull(&format!("{PRIVATE} {PUBLIC}")));

    use_store("slow");
    sandbox.sh(&pull(PUBLIC));
    sandbox.sh("while grep -qs '^State:.[RS]' /proc/$(cat slow.pid)/status; do sleep 0.1; done");
    sandbox.sh(&pull("127.0.0.1:5001/app:slow"));
}

#[test]
fn provider_of_the_node_serves_all_pods_and_image_pull() {
    let sandbox = sandbox();
    let (open, _private) = registries(&sandbox);
    open.push(&archive(PRIVATE, "content")).unwrap();
    sandbox.file("providers.yaml", PROVIDER_CONFIG);
    let refused = sandbox.fails(&format!("luthier up -d data {}", PROVIDER_FLAGS.join(" ")));
    assert!(refused.contains("bin/provider: No such file"), "{refused}");

    sandbox.file("bin/provider", PROVIDER);
    sandbox.sh("chmod +x bin/provider");
    let _cluster = sandbox.up(&PROVIDER_FLAGS);
    for (pod, policy) in [("a", "IfNotPresent"), ("b", "Never"), ("c", "Always")] {
        assert_eq!(outcome(&sandbox, pod, PRIVATE, policy, &[]), "content");
    }
    assert_eq!(sandbox.sh("wc -l < bin/requests").trim(), "1");
    sandbox.sh(&format!("cd bin; luthier image pull {PRIVATE} -d ../data"));
}

#[test]
fn image_pulled_with_a_service_accounts_token_is_closed_to_other_accounts() {
    let sandbox = sandbox();
    let (open, _private) = registries(&sandbox);
    open.push(&archive(PRIVATE, "content")).unwrap();
    let attributes = "    tokenAttributes:
      serviceAccountTokenAudience: registry
      cacheType: ServiceAccount
      requireServiceAccount: true
      requiredServiceAccountAnnotationKeys: [role]";
    sandbox.file("providers.yaml", format!("{PROVIDER_CONFIG}{attributes}"));
    sandbox.file("bin/provider", PROVIDER);
    sandbox.sh("chmod +x bin/provider");
    let _cluster = sandbox.up(&PROVIDER_FLAGS);
    let run = |pod, policy| outcome(&sandbox, pod, PRIVATE, policy, &[]);

    sandbox.sh("kubectl wait --for=create serviceaccount/default
        kubectl annotate serviceaccount default role=reader");
    let state = run("a", "IfNotPresent");
    assert!(state.contains("got no token for registry"), "{state}");

    sandbox.sh(r#"kubectl delete pod a
        kubectl create -f - <<< '{"apiVersion": "rbac.authorization.k8s.io/v1",
            "kind": "ClusterRole", "metadata": {"name": "audience"}, "rules": [{"apiGroups": [""],
            "verbs": ["request-serviceaccounts-token-audience"], "resources": ["registry"]}]}'
        kubectl create clusterrolebinding audience --clusterrole=audience --group=system:nodes"#);
    assert_eq!(run("b", "IfNotPresent"), "content");
    assert_eq!(run("c", "Never"), "content");
    let request = sandbox.sh("cat bin/requests");
    let request: serde_json::Value = serde_json::from_str(&request).unwrap();
    assert_eq!(request["serviceAccountAnnotations"]["role"], "reader");
    assert!(
        request["serviceAccountToken"]
            .as_str()
            .unwrap()
            .starts_with("eyJ")
    );

    sandbox.sh("kubectl annotate serviceaccount default role-");
    assert!(run("d", "IfNotPresent").contains("401 Unauthorized"));

    // The node's own file is read at each pull, and opens the image to all
    sandbox.file("data/agent/config.json", DOCKER_CONFIG);
    assert_eq!(run("e", "IfNotPresent"), "content");
}
