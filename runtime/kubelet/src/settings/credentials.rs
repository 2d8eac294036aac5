//! The credentials for image pulls that the kubelet's options and a pod's Secrets give.

use crate::{
    error::{Error, Result},
    settings::options::{KubeletOptions, PROVIDER_BIN_DIR_FLAG, PROVIDER_CONFIG_FLAG, invalid},
};
use k8s_openapi::api::core::v1::Secret;
use luthier_containers::{
    ErrorKind,
    credentials::{Credentials, Keyring},
};
use luthier_env::Env;
use luthier_macros::compiled_once;
use luthier_runtime::{ImageService, PullRequest};

/// The registry credentials of a node: Docker's `config.json` with its credential helpers, and the
/// kubelet's credential providers. An image that they pull is open to all pods of the node.
///
/// A [`Kubelet`](crate::Kubelet) makes its own from its options. This type is for pulls outside of
/// a pod.
///
/// # Examples
/// ```
/// use luthier_kubelet::{ImageCredentials, KubeletOptions};
/// use luthier_runtime::{ContainerRuntime, PullRequest, Simulated};
///
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let env = luthier_env::Env::real();
/// let options = KubeletOptions::default().with_docker_config(["/etc/example/config.json"]);
/// let credentials = ImageCredentials::new(env.clone(), &options)?;
///
/// let runtime = Simulated::new(env);
/// let images = runtime.images().unwrap();
/// credentials.pull(images, PullRequest::new("nginx")).await?;
/// assert!(images.status("nginx").await?.is_some());
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct ImageCredentials(pub(crate) Credentials);

impl ImageCredentials {
    /// Reads the configuration of the credential providers that `options` name.
    ///
    /// # Errors
    /// [`ErrorKind::InvalidConfig`](crate::ErrorKind::InvalidConfig): it is unreadable or invalid,
    /// or a provider's program is missing.
    pub fn new(env: Env, options: &KubeletOptions) -> Result<Self> {
        let mut credentials = Credentials::new(&env).with_docker_config(&options.docker_config);
        if let Some((config, programs)) = options.credential_providers()? {
            credentials = credentials
                .with_providers(config, programs)
                .map_err(invalid_provider)?;
        }
        Ok(Self(credentials))
    }

    /// Pulls an image with each of the node's credentials that match it, and then with those of
    /// `request` or none. Returns the image's ID.
    ///
    /// # Errors
    /// Those of [`ImageService::pull`]. The message also names each source of credentials that
    /// failed.
    #[compiled_once]
    pub async fn pull(
        &self,
        images: &dyn ImageService,
        request: PullRequest,
    ) -> luthier_runtime::Result<String> {
        self.0.pull(images, request).await
    }
}

fn invalid_provider(error: luthier_containers::Error) -> Error {
    let flag = match error.kind() {
        ErrorKind::ProviderProgram => PROVIDER_BIN_DIR_FLAG,
        _ => PROVIDER_CONFIG_FLAG,
    };
    invalid(flag, error.detail())
}

/// Adds the entries of a pull secret.
///
/// # Errors
/// The reason that the secret, or one of its entries, is unusable. The other entries are added.
pub(crate) fn add_secret(
    keyring: &mut Keyring,
    secret: &Secret,
) -> std::result::Result<(), String> {
    type Add = fn(&mut Keyring, &[u8]) -> luthier_containers::Result<()>;
    let (key, add): (_, Add) = match secret.type_.as_deref().unwrap_or("Opaque") {
        "kubernetes.io/dockerconfigjson" => (".dockerconfigjson", Keyring::add_docker_config),
        "kubernetes.io/dockercfg" => (".dockercfg", Keyring::add_dockercfg),
        other => {
            return Err(format!(
                "its type is {other}, not kubernetes.io/dockerconfigjson"
            ));
        }
    };

    let data = secret.data.as_ref().and_then(|data| data.get(key));
    let json = data.map(|data| data.0.as_slice()).unwrap_or_default();
    add(keyring, json).map_err(|error| match error.kind() {
        ErrorKind::NoRegistries => format!("{key} lists no registries"),
        _ => error.detail(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::ByteString;
    use luthier_runtime::Auth;
    use serde_json::{Value, from_value, json};

    fn secret(kind: &str, config: Value) -> Secret {
        let data = json!({format!(".{kind}"): ByteString(config.to_string().into_bytes())});
        from_value(json!({"type": format!("kubernetes.io/{kind}"), "data": data})).unwrap()
    }

    #[tokio::test]
    async fn fault_of_a_provider_names_its_flag_and_its_file() {
        let directory = tempfile::tempdir().unwrap();
        let dir = directory.path().to_str().unwrap();
        let config = json!({
            "apiVersion": "kubelet.config.k8s.io/v1", "kind": "CredentialProviderConfig",
            "providers": [{
                "name": "absent", "apiVersion": "credentialprovider.kubelet.k8s.io/v1",
                "matchImages": ["r.test"], "defaultCacheDuration": "1h",
            }],
        });
        std::fs::write(format!("{dir}/valid"), config.to_string()).unwrap();

        for (file, flag) in [
            ("absent", PROVIDER_CONFIG_FLAG),
            ("valid", PROVIDER_BIN_DIR_FLAG),
        ] {
            let options = KubeletOptions::default()
                .with_flag(PROVIDER_BIN_DIR_FLAG, dir)
                .unwrap();
            let options = options
                .with_flag(PROVIDER_CONFIG_FLAG, &format!("{dir}/{file}"))
                .unwrap();
            let error = ImageCredentials::new(Env::real(), &options).unwrap_err();
            let error = luthier_env::error_chain(&error);
            let expected = format!("set {flag}: invalid setting: {dir}/absent: No such file");
            assert!(error.starts_with(&expected), "{error}");
        }
    }

    #[test]
    fn both_secret_types_are_read_and_tried_in_order() {
        let mut keyring = Keyring::default();
        for secret in [
            secret("dockercfg", json!({"r.test": {"auth": "dTpwOng"}})),
            secret("dockercfg", json!({"r.test": {"auth": "dTpw\nOng="}})),
            secret(
                "dockerconfigjson",
                json!({"Auths": {"r.test": {"Username": "a", "Password": "b"}, "empty": {}}}),
            ),
        ] {
            add_secret(&mut keyring, &secret).unwrap();
        }
        let basic = |user: &str, password: &str| Auth::Basic(user.into(), password.into());
        let found = keyring.lookup(&"r.test/app".parse().unwrap());
        assert_eq!(found, [basic("u", "p:x"), basic("a", "b")]);
    }

    #[test]
    fn unusable_secrets_are_reported() {
        let bad_auth = secret("dockercfg", json!({"r.test": {"auth": "!"}}));
        for (secret, cause) in [
            (Secret::default(), "type is Opaque"),
            (secret("dockerconfigjson", json!({})), "no registries"),
            (bad_auth, "r.test: auth must be"),
        ] {
            let why = add_secret(&mut Keyring::default(), &secret).unwrap_err();
            assert!(why.contains(cause), "{why}");
        }
    }
}
