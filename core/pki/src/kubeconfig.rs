//! Rendering of kubeconfig files.

use crate::{Credentials, key_format, pem_text::normalize};
use base64::{Engine, engine::general_purpose::STANDARD};

/// Renders a self-contained kubeconfig with one cluster, user and context, all called `name`.
///
/// `server` is a URL such as `https://127.0.0.1:6443`. An elliptic curve key is written as SEC 1,
/// the only form that all clients read.
pub fn kubeconfig(name: &str, server: &str, authority_pem: &str, user: &Credentials) -> String {
    render(
        name,
        &[(name, server)],
        authority_pem,
        &certificate_user(user),
    )
}

/// Renders a kubeconfig like [`kubeconfig`] for the address that several servers share. Its second
/// context, [`local_context`] of `name`, leads to the one server at `local`.
pub fn kubeconfig_with_local_context(
    name: &str,
    shared: &str,
    local: &str,
    authority_pem: &str,
    user: &Credentials,
) -> String {
    let local_name = local_context(name);
    let servers = [(name, shared), (local_name.as_str(), local)];
    render(name, &servers, authority_pem, &certificate_user(user))
}

/// Returns the name of the context that [`kubeconfig_with_local_context`] adds to `name`.
pub fn local_context(name: &str) -> String {
    format!("{name}-local")
}

/// Renders a kubeconfig like [`kubeconfig`], for a user with a bearer token.
///
/// ```
/// let text = luthier_pki::kubeconfig_with_token("dev", "https://127.0.0.1:6443", "PEM", "secret");
/// assert!(text.contains("token: secret"));
/// ```
pub fn kubeconfig_with_token(name: &str, server: &str, authority_pem: &str, token: &str) -> String {
    let user = format!("    token: {}\n", quoted(token));
    render(name, &[(name, server)], authority_pem, &user)
}

fn certificate_user(user: &Credentials) -> String {
    format!(
        "    client-certificate-data: {}\n    client-key-data: {}\n",
        STANDARD.encode(normalize(user.chain_pem.as_bytes())),
        STANDARD.encode(key_format::for_clients(&normalize(user.key_pem.as_bytes())))
    )
}

/// Renders a cluster and a context for each pair of a name and a URL, all with the user `name`.
fn render(name: &str, servers: &[(&str, &str)], authority_pem: &str, user: &str) -> String {
    let name = quoted(name);
    let authority = STANDARD.encode(authority_pem);

    let mut clusters = String::new();
    let mut contexts = String::new();
    for (cluster, server) in servers {
        let cluster = quoted(cluster);
        let server = quoted(server);
        clusters += &format!(
            "- name: {cluster}\n  cluster:\n    server: {server}\n    certificate-authority-data: {authority}\n"
        );
        contexts +=
            &format!("- name: {cluster}\n  context:\n    cluster: {cluster}\n    user: {name}\n");
    }

    format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: {name}\nclusters:\n{clusters}\
         users:\n- name: {name}\n  user:\n{user}contexts:\n{contexts}"
    )
}

/// Formats a YAML scalar, in single quotes if it contains special characters or would not be read
/// as a string.
fn quoted(text: &str) -> String {
    const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];

    if KEYWORDS.iter().any(|word| word.eq_ignore_ascii_case(text)) {
        return format!("'{text}'");
    }
    let plain = |b: u8| b.is_ascii_alphanumeric() || b"-_./:@".contains(&b);
    let starts = |b: u8| b.is_ascii_alphabetic();
    if text.bytes().all(plain) && text.bytes().next().is_some_and(starts) && !text.ends_with(':') {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', "''"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_yaml_would_misread_are_quoted() {
        assert_eq!(quoted("https://127.0.0.1:6443"), "https://127.0.0.1:6443");
        assert_eq!(quoted("No"), "'No'");
        assert_eq!(quoted("1e3"), "'1e3'");
        assert_eq!(quoted("it's"), "'it''s'");
        let text = kubeconfig_with_token("my cluster", "https://[::1]:6443", "pem", "t");
        assert!(
            text.contains("    server: 'https://[::1]:6443'\n"),
            "{text}"
        );
        assert!(text.contains("current-context: 'my cluster'\n"), "{text}");
    }

    #[tokio::test(start_paused = true)]
    async fn issued_key_is_written_as_sec1_and_can_be_saved_again() {
        let env = luthier_env::Env::simulated(1);
        let authority = crate::CertificateAuthority::create(&env, "ca").unwrap();
        let template = crate::CertificateTemplate::client("ann");
        let user = authority.issue(&env, &template).unwrap();

        let text = kubeconfig("a", "https://a", authority.certificate_pem(), &user);

        let (_, rest) = text.split_once("client-key-data: ").unwrap();
        let key = STANDARD.decode(rest.lines().next().unwrap()).unwrap();
        assert!(key.starts_with(b"-----BEGIN EC PRIVATE KEY-----"));
        let read = Credentials::new(user.chain_pem, String::from_utf8(key).unwrap()).unwrap();
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("ann.pem");
        read.save(&file).unwrap();
        assert_eq!(Credentials::load(&file).unwrap(), Some(read));
    }
}
