//! The name of a data directory's Node.
//!
//! Pods and local volumes are bound to the name, so it must outlive a change of the hostname.

use luthier_pki::Credentials;
use std::{fs, path::Path};

/// Name of the file that holds the name. It is empty until a Node has been registered.
const RECORD_FILE: &str = "node-name";
/// Name of the file that lets the next registration take over a Node from an earlier identity.
#[cfg(any(feature = "worker", feature = "etcd"))]
pub(crate) const TAKEOVER_FILE: &str = "node-takeover";
/// The file in which the kubelet keeps its identity, a UUID.
const IDENTITY_FILE: &str = "agent/agent-id";

/// Returns the hostname, converted to a valid node name.
pub(crate) fn of_host() -> String {
    let name = nix::unistd::gethostname()
        .ok()
        .and_then(|n| n.into_string().ok());
    let name: String = name
        .unwrap_or_default()
        .to_lowercase()
        .chars()
        .map(|c| {
            if c.is_ascii_alphanumeric() || c == '.' {
                c
            } else {
                '-'
            }
        })
        .collect();
    let name = name.trim_matches(['-', '.']);
    if name.is_empty() {
        "localhost".to_owned()
    } else {
        name.to_owned()
    }
}

/// Returns the name of the directory's Node, or else the hostname.
pub(crate) fn name_in(dir: impl AsRef<Path>) -> String {
    remembered(dir.as_ref()).unwrap_or_else(of_host)
}

/// Returns the name for a node that was given none, and logs if that is not the hostname.
pub(crate) fn default_in(dir: &Path) -> String {
    let host = of_host();
    let Some(name) = remembered(dir).filter(|name| *name != host) else {
        return host;
    };
    warn!(
        "the hostname is {host}, but the node keeps the name {name} that its data directory \
         remembers, and with it its pods and volumes"
    );
    name
}

/// Returns the name under which the directory's node last registered.
pub(crate) fn remembered(dir: &Path) -> Option<String> {
    let Ok(text) = fs::read_to_string(dir.join(RECORD_FILE)) else {
        return from_certificates(dir);
    };
    let name = text.trim_start_matches('\u{feff}').trim();
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '.';
    if !name.chars().all(is_allowed) {
        return from_certificates(dir);
    }
    // A record that was cut short would name another node.
    if !text.ends_with('\n')
        && let Some(whole) = from_certificates(dir).filter(|whole| whole.starts_with(name))
    {
        return Some(whole);
    }
    (!name.is_empty()).then(|| name.to_owned())
}

/// Finds the name in a directory without the record, as earlier releases left it.
fn from_certificates(dir: &Path) -> Option<String> {
    // Keys that were copied from another server name that server's node.
    if !dir.join(IDENTITY_FILE).exists() {
        return None;
    }

    // A server has one certificate for its node, and an agent one for each name that it has had.
    let is_of_node = |file: &str| file == "kubelet-serving.pem" || file.starts_with("node-");
    let files = fs::read_dir(dir.join("pki")).ok()?.flatten();
    let files = files.filter(|file| file.file_name().to_str().is_some_and(is_of_node));
    let names = files.filter_map(|file| {
        let subject = Credentials::load(&file.path()).ok()??.subject().ok()?;
        let name = subject.user.strip_prefix("system:node:")?.to_owned();
        Some((file.metadata().ok()?.modified().ok()?, name))
    });
    let host = of_host();
    let best = names.max_by_key(|(modified, name)| (*name == host, *modified));
    best.map(|(_, name)| name)
}

/// Prepares the record before a node starts as `name`, and warns if that leaves another Node behind.
#[cfg(feature = "worker")]
pub(crate) fn prepare(dir: &Path, name: &str) -> Result<(), crate::Error> {
    let former = remembered(dir).unwrap_or_default();
    if !former.is_empty() && former != name {
        warn!(
            "this data directory belonged to the node {former}, and now registers {name}: the \
             pods of {former} stop, and its local volumes stay bound to it. Start it as {former} \
             to keep them, or else run `kubectl delete node {former}`"
        );
    }

    // The Node is this directory's, so a lost identity must not lock it out.
    const UUID_BYTES: usize = 36;
    let identity = dir.join(IDENTITY_FILE);
    let is_whole = |text: String| text.trim_matches(['\0', '\n']).len() == UUID_BYTES;
    if former == name && !fs::read_to_string(&identity).is_ok_and(is_whole) {
        crate::data_dir::write_atomically(&dir.join(TAKEOVER_FILE), "")?;
        crate::data_dir::remove_file(&identity)?;
    }

    // Otherwise the certificates of a start that fails would pass for those of an earlier release.
    record(dir, &former)
}

/// Records that the node has registered as `name`.
#[cfg(feature = "worker")]
pub(crate) fn record(dir: &Path, name: &str) -> Result<(), crate::Error> {
    crate::data_dir::write_atomically(&dir.join(RECORD_FILE), &format!("{name}\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use luthier_env::Env;
    use luthier_pki::{CertificateAuthority, CertificateTemplate};

    /// Leaves the files of a node that ran as `name`, without the record.
    fn leave_certificate(dir: &Path, file: &str, name: &str) {
        let env = Env::real();
        let authority = CertificateAuthority::create(&env, "ca").unwrap();
        let issued = authority.issue(&env, &CertificateTemplate::kubelet_client(name));
        fs::create_dir_all(dir.join("pki")).unwrap();
        issued.unwrap().save(&dir.join("pki").join(file)).unwrap();
        fs::create_dir_all(dir.join("agent")).unwrap();
        fs::write(dir.join("agent/agent-id"), "id").unwrap();
    }

    #[tokio::test]
    async fn directory_without_a_record_has_the_name_of_its_certificate() {
        for file in ["kubelet-serving.pem", "node-earlier"] {
            let dir = tempfile::tempdir().unwrap();
            leave_certificate(dir.path(), file, "earlier");
            assert_eq!(default_in(dir.path()), "earlier", "{file}");

            fs::write(dir.path().join(RECORD_FILE), [0, 0, 0]).unwrap();
            assert_eq!(default_in(dir.path()), "earlier", "{file}, damaged record");
        }
    }

    #[tokio::test]
    async fn agent_with_certificates_for_several_names_prefers_the_hostname() {
        let dir = tempfile::tempdir().unwrap();
        leave_certificate(dir.path(), "node-a", &of_host());
        leave_certificate(dir.path(), "node-b", "other");
        assert_eq!(default_in(dir.path()), of_host());
    }

    #[tokio::test]
    async fn keys_copied_from_another_server_give_no_name() {
        let dir = tempfile::tempdir().unwrap();
        leave_certificate(dir.path(), "kubelet-serving.pem", "other");
        luthier_fstree::remove(dir.path().join("agent")).unwrap();
        assert_eq!(remembered(dir.path()), None);
    }

    #[tokio::test]
    async fn name_is_remembered_only_once_its_node_has_registered() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        prepare(dir, "taken").unwrap();
        leave_certificate(dir, "kubelet-serving.pem", "taken");
        assert_eq!(remembered(dir), None);

        record(dir, "first").unwrap();
        prepare(dir, "second").unwrap();
        assert_eq!(remembered(dir).as_deref(), Some("first"));
    }
}
