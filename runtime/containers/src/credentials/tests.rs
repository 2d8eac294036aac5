use super::*;
use async_trait::async_trait;
use luthier_env::{WallTime, error_chain};
use luthier_runtime::{FsUsage, Image};
use serde_json::{Value, from_value, json};
use std::{fs, os::unix::fs::symlink};
use tempfile::TempDir;

const V1: &str = "credentialprovider.kubelet.k8s.io/v1";

/// An image service that accepts the user `right`, and records who asks.
#[derive(Debug, Default)]
struct Registry(Mutex<Vec<String>>);

#[async_trait]
impl ImageService for Registry {
    async fn pull(&self, request: &PullRequest) -> luthier_runtime::Result<String> {
        let user = match &request.auth {
            Some(Auth::Basic(user, _) | Auth::Identity(user)) => user.as_str(),
            _ => "nobody",
        };
        let owner = if request.node_auth { "node" } else { "pod" };
        lock(&self.0).push(format!("{owner} {user}"));
        if user == "right" || request.image.contains("public") {
            return Ok("id".into());
        }
        let failure = match user {
            "limited" => ImageFailure::Registry,
            _ => ImageFailure::Unauthorized,
        };
        let kind = ErrorKind::Image(failure, format!("denied {user}"));
        Err(Error::new(kind, "pull", &request.image))
    }
    async fn status(&self, _: &str) -> luthier_runtime::Result<Option<Image>> {
        Ok(None)
    }
    async fn list(&self) -> luthier_runtime::Result<Vec<Image>> {
        Ok(Vec::new())
    }
    async fn remove(&self, _: &str) -> luthier_runtime::Result<()> {
        Ok(())
    }
    async fn usage(&self) -> luthier_runtime::Result<Vec<FsUsage>> {
        Ok(Vec::new())
    }
}

/// A pod's UID, and the name and annotations of its service account.
struct Pod(&'static str, &'static str, Value);

#[async_trait]
impl Account for Pod {
    fn requester_id(&self) -> &str {
        self.0
    }
    async fn get(&self) -> std::result::Result<AccountInfo, AccountError> {
        Ok(AccountInfo::new(self.1, from_value(self.2.clone())?))
    }
    async fn token(&self, audience: &str) -> std::result::Result<AccountToken, AccountError> {
        Ok(AccountToken::new(
            format!("{}@{audience}", self.0),
            WallTime(u64::MAX),
        ))
    }
}

/// A directory with the program `sh` for providers.
struct Node(TempDir);

impl Node {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        symlink("/bin/sh", dir.path().join("sh")).unwrap();
        Self(dir)
    }

    fn write(&self, name: &str, text: impl ToString) -> PathBuf {
        let path = self.0.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text.to_string()).unwrap();
        path
    }

    /// Returns credentials with a provider that logs its request and prints `response`. Both are
    /// laid over valid ones.
    fn provider(&self, entry: Value, response: Value) -> Result<Credentials> {
        let over = |mut base: Value, top: Value| {
            let top = top.as_object().unwrap().clone();
            base.as_object_mut().unwrap().extend(top);
            base
        };
        let valid = json!({
            "apiVersion": V1, "kind": "CredentialProviderResponse", "cacheKeyType": "Image",
            "auth": {"*.test": {"username": "right", "password": "p"}},
        });
        let variables = json!([
            {"name": "LOG", "value": self.write("log", "")},
            {"name": "RESPONSE", "value": over(valid, response).to_string()},
        ]);
        let valid = json!({
            "name": "sh", "apiVersion": V1, "matchImages": ["*.test"], "env": variables,
            "defaultCacheDuration": "1h", "args": ["-c", r#"cat >> "$LOG"; echo "$RESPONSE""#],
        });
        let config = json!({
            "apiVersion": "kubelet.config.k8s.io/v1", "kind": "CredentialProviderConfig",
            "providers": [over(valid, entry)],
        });
        self.write("providers/10.json", config);
        self.write("providers/README", "not a configuration");

        self.load()
    }

    fn load(&self) -> Result<Credentials> {
        empty().with_providers(&self.0.path().join("providers"), self.0.path())
    }

    fn requests(&self) -> Vec<Value> {
        let log = fs::read_to_string(self.0.path().join("log")).unwrap();
        log.lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }
}

fn empty() -> Credentials {
    Credentials::new(&Env::real())
}

/// Returns the attempts of a pull, and its error or an empty text.
async fn pull(credentials: &Credentials, image: &str, pod: Requester<'_>) -> (String, String) {
    let registry = Registry::default();
    let pulled = credentials
        .pull_for(&registry, PullRequest::new(image), pod)
        .await;
    let attempts = lock(&registry.0).join(", ");
    (
        attempts,
        pulled.err().map(|e| e.to_string()).unwrap_or_default(),
    )
}

#[tokio::test]
async fn secrets_come_before_docker_config_providers_and_no_credentials() {
    let node = Node::new();
    let auth = json!({"*.test": {"username": "wide"}, "r.test/app": {"username": "narrow"}});
    let credentials = node.provider(json!({}), json!({"auth": auth})).unwrap();
    let files = [
        node.0.path().join("absent/config.json"),
        node.write("unrelated/config.json", json!({"theme": "dark"})),
        node.write(
            "a/config.json",
            json!({"auths": {"r.test": {"identitytoken": "file"}}}),
        ),
        node.write(
            "b/config.json",
            json!({"auths": {"r.test": {"username": "shadowed"}}}),
        ),
    ];
    let credentials = credentials
        .with_docker_config(files)
        .with_login("r.test", Auth::Identity("login".into()));
    let secrets = ["secret", "right"].map(|user| Auth::Basic(user.into(), String::new()));
    let pod = |secrets| Requester {
        secrets,
        account: None,
    };

    assert_eq!(
        pull(&credentials, "r.test/app", pod(&secrets[1..])).await.0,
        "pod right"
    );
    assert!(node.requests().is_empty());

    let (attempts, error) = pull(&credentials, "r.test/app:1", pod(&secrets[..1])).await;
    assert_eq!(
        attempts,
        "pod secret, node login, node file, node narrow, node wide, pod nobody"
    );
    assert!(error.ends_with("denied secret"), "{error}");
    let request =
        json!({"apiVersion": V1, "kind": "CredentialProviderRequest", "image": "r.test/app"});
    assert_eq!(node.requests(), [request]);

    assert_eq!(
        pull(&credentials, "r.example/app", pod(&[])).await.0,
        "pod nobody"
    );
    assert_eq!(node.requests().len(), 1);
}

#[tokio::test]
async fn account_over_its_quota_does_not_end_the_pull() {
    let credentials = empty();
    let secrets = ["limited", "right"].map(|user| Auth::Basic(user.into(), String::new()));
    let pod = Requester {
        secrets: &secrets,
        account: None,
    };
    let (attempts, error) = pull(&credentials, "r.test/app", pod).await;
    assert_eq!((&*attempts, &*error), ("pod limited, pod right", ""));
}

#[tokio::test]
async fn broken_docker_config_spares_public_images_and_is_named_for_private_ones() {
    let node = Node::new();
    for (text, cause) in [
        (
            r#"{"credsStore": "absent"}"#,
            "docker-credential-absent was not found",
        ),
        (r#"{"credHelpers": {"https://r.test": "../a"}}"#, "slash"),
        (
            r#"{"auths": {"r.test": {"auth": "!"}}}"#,
            "config.json cannot be used",
        ),
        (r#"{"auths": "#, "config.json cannot be used"),
    ] {
        let file = node.write("config.json", text);
        let credentials = empty().with_docker_config([file]);
        assert_eq!(
            pull(&credentials, "r.test/public", Requester::default())
                .await
                .1,
            ""
        );
        let (_, error) = pull(&credentials, "r.test/app", Requester::default()).await;
        assert!(
            error.contains("denied nobody") && error.contains(cause),
            "{error}"
        );
    }
}

#[tokio::test]
async fn helper_of_a_registry_overrides_the_store_and_the_legacy_file_is_read() {
    let node = Node::new();
    let helpers = json!({"https://index.docker.io/v1/": "hub", "r.test:5000": "own", "f.test": ""});
    let file = node.write(
        "config.json",
        json!({"credsStore": "store", "credHelpers": helpers}),
    );
    let config = DockerConfig::find(&Env::real(), &[file]).await;
    for (image, helper) in [
        ("nginx", Some("hub")),
        ("r.test:5000/a", Some("own")),
        ("r.test/a", Some("store")),
        ("f.test/a", None),
    ] {
        assert_eq!(config.helper(&image.parse().unwrap()), helper, "{image}");
    }

    let file = node.write(".dockercfg", json!({"r.test": {"username": "right"}}));
    let credentials = empty().with_docker_config([file]);
    assert_eq!(
        pull(&credentials, "r.test/a", Requester::default()).await.0,
        "node right"
    );
}

#[tokio::test]
async fn response_is_cached_by_its_key_type_and_duration() {
    let node = Node::new();
    for (default, response, runs) in [
        ("1h", json!({"cacheKeyType": "Image"}), 3),
        ("1h", json!({"cacheKeyType": "Registry"}), 2),
        ("1h", json!({"cacheKeyType": "Global"}), 1),
        (
            "1h",
            json!({"cacheKeyType": "Global", "cacheDuration": "0s"}),
            4,
        ),
        (
            "1h",
            json!({"cacheKeyType": "Global", "cacheDuration": "1ns"}),
            4,
        ),
        ("0s", json!({"cacheKeyType": "Global"}), 4),
        (
            "0s",
            json!({"cacheKeyType": "Global", "cacheDuration": "1h"}),
            1,
        ),
    ] {
        let entry = json!({"defaultCacheDuration": default});
        let credentials = node.provider(entry, response.clone()).unwrap();
        for image in ["a.test/x:1", "a.test/x:2", "a.test/y", "b.test/x"] {
            assert_eq!(
                pull(&credentials, image, Requester::default()).await.0,
                "node right"
            );
        }
        assert_eq!(node.requests().len(), runs, "{default} {response}");
    }
}

#[tokio::test]
async fn concurrent_pulls_share_one_run_of_an_uncached_provider() {
    let node = Node::new();
    let credentials = node
        .provider(json!({"defaultCacheDuration": "0s"}), json!({}))
        .unwrap();
    let pulls = (0..20).map(|_| pull(&credentials, "r.test/app", Requester::default()));
    assert!(
        join_all(pulls)
            .await
            .iter()
            .all(|(attempts, _)| attempts == "node right")
    );
    assert_eq!(node.requests().len(), 1);
}

#[tokio::test]
async fn faulty_provider_is_named_in_the_error_without_its_output() {
    let node = Node::new();
    let script = |text: &str| json!({"args": ["-c", text]});
    for (entry, response, cause) in [
        (
            script("echo hunter2 >&2; exit 3"),
            json!({}),
            "failed with exit status: 3",
        ),
        (script("echo hunter2"), json!({}), "did not print"),
        (script("yes hunter2"), json!({}), "failed"),
        (
            json!({}),
            json!({"apiVersion": "v1"}),
            "returned another apiVersion",
        ),
        (
            json!({}),
            json!({"cacheKeyType": "Pod"}),
            "returned no cacheKeyType",
        ),
        (
            json!({}),
            json!({"cacheDuration": "1d"}),
            "returned an invalid cacheDuration",
        ),
    ] {
        let credentials = node.provider(entry, response).unwrap();
        let (attempts, error) = pull(&credentials, "r.test/app", Requester::default()).await;
        assert_eq!(attempts, "pod nobody");
        assert!(
            error.contains(&format!("the credential provider sh {cause}")),
            "{error}"
        );
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[tokio::test]
async fn program_past_its_time_is_killed_with_its_children() {
    use tokio::io::AsyncReadExt;
    // The other end is closed when the last process that has inherited it ends
    let (ours, theirs) = std::os::unix::net::UnixStream::pair().unwrap();
    nix::fcntl::fcntl(
        &theirs,
        nix::fcntl::FcntlArg::F_SETFD(nix::fcntl::FdFlag::empty()),
    )
    .unwrap();
    let mut command = tokio::process::Command::new("sh");
    command.args(["-c", "sleep 600 & sleep 600"]);

    let env = Env::real();
    let ran = program::run(&env, command, b"", Duration::from_millis(200)).await;
    assert_eq!(ran.unwrap_err().summary, "did not finish within 200ms");

    drop(theirs);
    ours.set_nonblocking(true).unwrap();
    let mut ours = tokio::net::UnixStream::from_std(ours).unwrap();
    let closed = env.timeout(Duration::from_secs(60), ours.read_u8()).await;
    assert!(closed.unwrap().is_err());
}

#[tokio::test]
async fn credentials_for_a_token_belong_to_the_pod_or_its_service_account() {
    let node = Node::new();
    let entry = |cache_type: &str| {
        json!({"tokenAttributes": {
            "serviceAccountTokenAudience": "aud", "cacheType": cache_type,
            "requireServiceAccount": true, "requiredServiceAccountAnnotationKeys": ["role"],
        }})
    };
    let opted_in = json!({"role": "r", "other": "o"});
    let accounts = [
        Pod("1", "a", opted_in.clone()),
        Pod("1", "a", opted_in.clone()),
        Pod("2", "a", opted_in.clone()),
        Pod("3", "b", opted_in),
    ];
    fn pod(account: &Pod) -> Requester<'_> {
        Requester {
            secrets: &[],
            account: Some(account),
        }
    }

    for (cache_type, tokens) in [
        ("Token", &["1@aud", "2@aud", "3@aud"][..]),
        ("ServiceAccount", &["1@aud", "3@aud"]),
    ] {
        let credentials = node
            .provider(entry(cache_type), json!({"cacheKeyType": "Global"}))
            .unwrap();
        for account in &accounts {
            assert_eq!(
                pull(&credentials, "r.test/app", pod(account)).await.0,
                "pod right"
            );
        }
        for other in [pod(&Pod("4", "c", json!({}))), Requester::default()] {
            assert_eq!(
                pull(&credentials, "r.test/app", other).await.0,
                "pod nobody"
            );
        }
        let requests = node.requests();
        let sent = Vec::from_iter(
            requests
                .iter()
                .map(|r| r["serviceAccountToken"].as_str().unwrap()),
        );
        assert_eq!(sent, tokens);
        assert_eq!(
            requests[0]["serviceAccountAnnotations"],
            json!({"role": "r"})
        );
    }

    let echo = json!({"auth": {"r.test": {"username": "right", "password": "1@aud"}}});
    for (cache_type, attempts) in [("Token", "pod right"), ("ServiceAccount", "pod nobody")] {
        let credentials = node.provider(entry(cache_type), echo.clone()).unwrap();
        assert_eq!(
            pull(&credentials, "r.test/app", pod(&accounts[0])).await.0,
            attempts
        );
    }
}

#[test]
fn invalid_provider_configuration_is_refused_with_its_cause() {
    let node = Node::new();
    let token = |key: &str, value: Value| {
        let mut attributes = json!({
            "serviceAccountTokenAudience": "a", "cacheType": "Token", "requireServiceAccount": false,
        });
        attributes[key] = value;
        json!({"tokenAttributes": attributes})
    };
    for (entry, cause) in [
        (json!({"name": "../sh"}), "name must be a file name"),
        (json!({"name": "absent"}), "absent: No such file"),
        (json!({"name": "log"}), "not an executable"),
        (json!({"apiVersion": "v1"}), "apiVersion must be one of"),
        (json!({"matchImages": []}), "must not be empty"),
        (json!({"matchImages": ["r.test:*"]}), "is not HOST"),
        (json!({"defaultCacheDuration": "-1s"}), "non-negative"),
        (json!({"matchImage": ["a"]}), "`matchImage`"),
        (token("cacheType", json!("Pod")), "ServiceAccount"),
        (
            token("serviceAccountTokenAudience", json!("")),
            "must not be empty",
        ),
        (
            token("requiredServiceAccountAnnotationKeys", json!(["a"])),
            "needs requireServiceAccount",
        ),
        (
            token("optionalServiceAccountAnnotationKeys", json!(["a", "a"])),
            "listed twice",
        ),
    ] {
        let error = node.provider(entry, json!({}));
        let error = error_chain(&error.unwrap_err());
        assert!(error.contains(cause), "{cause}: {error}");
    }

    node.provider(json!({}), json!({})).unwrap();
    let first = fs::read_to_string(node.0.path().join("providers/10.json")).unwrap();
    node.write("providers/20.yaml", first);
    let error = error_chain(&node.load().unwrap_err());
    assert!(
        error.contains("20.yaml") && error.contains("used twice"),
        "{error}"
    );
}

#[tokio::test]
async fn debug_shows_neither_passwords_nor_user_names() {
    // Some registries take a token as the user name.
    let secrets = [Auth::Basic("hunter2".into(), "hunter2".into())];
    let credentials = empty().with_login("r.test", secrets[0].clone());
    let token = AccountToken::new("hunter2", WallTime(0));
    let all = (
        &credentials,
        &credentials.logins,
        Requester::new(&secrets),
        token,
    );
    assert!(!format!("{all:?}").contains("hunter2"));
}
