//! The results of joining in a data directory, for a program that has not opened it.

use super::{SERVERS_FILE, certified_nodes};
use crate::DataDir;
use std::{fs, path::Path};

impl DataDir {
    /// Returns whether the directory has the keys that an agent gets when it joins, valid or not.
    pub fn has_node_keys(path: &Path) -> bool {
        !certified_nodes(&path.join("pki")).is_empty()
    }

    /// Returns the URLs of the servers that the directory's agent has learned from its cluster.
    /// There are none if their record is missing or cannot be read.
    pub fn learned_servers(path: &Path) -> Vec<String> {
        let file = path.join("pki").join(SERVERS_FILE);
        let text = fs::read_to_string(file).unwrap_or_default();
        text.split_whitespace().map(str::to_owned).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_servers_of_an_agent_are_found_once_it_has_joined() {
        let dir = tempfile::tempdir().unwrap();
        let pki = dir.path().join("pki");
        assert!(DataDir::learned_servers(dir.path()).is_empty());

        // A join that has failed leaves only the CA's certificate.
        fs::create_dir(&pki).unwrap();
        fs::write(pki.join("authority.pem"), "").unwrap();
        assert!(!DataDir::has_node_keys(dir.path()));

        let servers = ["https://192.0.2.1:6443", "https://192.0.2.2:6443"];
        fs::write(pki.join("node-a"), "").unwrap();
        fs::write(pki.join("servers"), servers.join("\n")).unwrap();
        assert!(DataDir::has_node_keys(dir.path()));
        assert_eq!(DataDir::learned_servers(dir.path()), servers);
    }
}
