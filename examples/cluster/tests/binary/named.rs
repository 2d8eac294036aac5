//! The refusals of `luthier cluster`, which come before anything is started or written.

use crate::workdir::Workdir;
use luthier_lab::output;
use std::{fs, os::unix::fs::PermissionsExt};

#[test]
fn bad_name_or_flag_is_refused_and_leaves_no_cluster() {
    let dir = Workdir::new();

    for (arguments, expected) in [
        ("cluster create ../dev", "lowercase letters"),
        ("cluster delete ..", "lowercase letters"),
        ("cluster create dev -- --max-pod 5", "--max-pods"),
        ("cluster create dev -- -d elsewhere", "its own directory"),
        ("cluster start dev", "no cluster named dev"),
        ("down --cluster dev", "no cluster named dev"),
        ("status --cluster dev", "no cluster named dev"),
        ("image load web:1", "no cluster found"),
    ] {
        let error = dir.fails(arguments);
        assert!(error.contains(expected), "{arguments}: {error}");
    }

    assert_eq!(output(&mut dir.luthier("cluster list -q")).unwrap(), "");
    assert!(!dir.path().join(".kube").exists());
}

#[test]
fn kubeconfig_that_cannot_take_the_context_is_refused_and_kept() {
    for (text, mode, expected) in [
        ("contexts: [", 0o600, "not a valid kubeconfig"),
        ("contexts: [{name: luthier-dev}]", 0o600, "delete-context"),
        ("users: [{name: luthier-dev}]", 0o600, "delete-user"),
        ("kind: Config", 0o400, "read-only"),
    ] {
        let dir = Workdir::new();
        dir.file(".kube/config", text);
        let permissions = fs::Permissions::from_mode(mode);
        fs::set_permissions(dir.path().join(".kube/config"), permissions).unwrap();

        let error = dir.fails("cluster create dev -- --disable-agent");

        assert!(error.contains(expected), "{text}: {error}");
        assert_eq!(dir.read(".kube/config"), text);
        assert!(!dir.path().join(".local").exists());
    }
}
