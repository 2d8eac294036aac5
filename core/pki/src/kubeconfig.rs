//! Rendering of kubeconfig files.

use crate::Credentials;
use base64::{Engine, engine::general_purpose::STANDARD};

/// Renders a self-contained kubeconfig with one cluster, user and context, all called `name`.
///
/// `server` is a URL such as `https://127.0.0.1:6443`.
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
        STANDARD.encode(&user.chain_pem),
        STANDARD.encode(&user.key_pem)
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

/// Formats a YAML scalar, in single quotes if it contains special characters.
fn quoted(text: &str) -> String {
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
        assert_eq!(quoted("1e3"), "'1e3'");
        assert_eq!(quoted("it's"), "'it''s'");
        let text = kubeconfig_with_token("my cluster", "https://[::1]:6443", "pem", "t");
        assert!(
            text.contains("    server: 'https://[::1]:6443'\n"),
            "{text}"
        );
        assert!(text.contains("current-context: 'my cluster'\n"), "{text}");
    }
}
