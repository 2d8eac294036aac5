//! The distribution project's registry, and certificates for it.

use super::{image::Image, node::Node};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use std::{fs::File, net::TcpStream, process::Stdio};
use tokio::process::{Child, Command};

/// Starts a registry on loopback, with settings such as `("HTTP_TLS_KEY", "server.key")`. Paths
/// are relative to the node's directory. It ends when the result is dropped.
pub(crate) async fn start(node: &Node, port: u16, settings: &[(&str, &str)]) -> Child {
    let config = format!(
        "version: 0.1\nstorage: {{filesystem: {{rootdirectory: {:?}}}}}\n\
         http: {{addr: '127.0.0.1:{port}'}}\n",
        node.path("registry")
    );
    let log = node.path(&format!("registry-{port}.log"));
    let mut child = Command::new(luthier_lab::require::program("docker-registry"))
        .arg("serve")
        .arg(node.write(&format!("registry-{port}.yaml"), config))
        .current_dir(node.path(""))
        .envs(settings.iter().map(|(k, v)| (format!("REGISTRY_{k}"), v)))
        .stdout(Stdio::null())
        .stderr(File::create(&log).unwrap())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let listens = || {
        let ended = child.try_wait().unwrap().is_some();
        assert!(!ended, "{}", std::fs::read_to_string(&log).unwrap());
        TcpStream::connect(("127.0.0.1", port)).is_ok()
    };
    node.until("docker-registry listens", listens).await;
    child
}

/// Writes an image into the storage that all registries of the node share.
pub(crate) fn publish(node: &Node, repository: &str, tag: &str, image: &Image) {
    let root = "registry/docker/registry/v2";
    let link = |path: String, digest: &str| {
        node.write(
            &format!("{root}/repositories/{repository}/{path}/link"),
            digest,
        );
    };
    for (digest, blob) in &image.blobs {
        let hex = digest.trim_start_matches("sha256:");
        node.write(
            &format!("{root}/blobs/sha256/{}/{hex}/data", &hex[..2]),
            blob,
        );
        link(format!("_layers/sha256/{hex}"), digest);
        link(format!("_manifests/revisions/sha256/{hex}"), digest);
    }
    link(format!("_manifests/tags/{tag}/current"), &image.digest);
}

/// Writes `NAME.crt` and `NAME.key` for a self-signed CA that is also valid for 127.0.0.1.
pub(crate) fn authority(node: &Node, name: &str, last_year: i32) -> Issuer<'static, KeyPair> {
    let (mut params, key) = parameters(node, name, "127.0.0.1");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = rcgen::date_time_ymd(last_year, 12, 31);
    let certificate = params.self_signed(&key).unwrap();
    node.write(&format!("{name}.crt"), certificate.pem());
    Issuer::new(params, key)
}

/// Writes `NAME.crt` and `NAME.key` for a host.
pub(crate) fn issue(node: &Node, issuer: &Issuer<'_, KeyPair>, name: &str, host: &str) {
    let (params, key) = parameters(node, name, host);
    let certificate = params.signed_by(&key, issuer).unwrap();
    node.write(&format!("{name}.crt"), certificate.pem());
}

fn parameters(node: &Node, name: &str, host: &str) -> (CertificateParams, KeyPair) {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    node.write(&format!("{name}.key"), key.serialize_pem());
    let mut params = CertificateParams::new([host.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    (params, key)
}
