//! `hostPath` volumes: type checks, and creation of missing paths.
//!
//! Source: `pkg/volume/hostpath/host_path.go`.

use crate::spec::{containers::pod_containers, is_host_program};
use k8s_openapi::api::core::v1::{HostPathVolumeSource, Pod, Volume};
use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::{FileTypeExt, PermissionsExt},
    path::{Path, PathBuf},
};

/// Checks the path against the volume's `type`, creates it for the `OrCreate` types, and returns
/// it.
///
/// # Errors
/// The path is invalid, missing or of another type.
pub(super) fn check(source: &HostPathVolumeSource) -> Result<PathBuf, String> {
    let path = Path::new(&source.path);
    if !path.is_absolute() || path.components().any(|c| c.as_os_str() == "..") {
        return Err(format!(
            "hostPath {:?} is not an absolute path",
            source.path
        ));
    }
    let kind = source.type_.as_deref().unwrap_or_default();
    let with_path = |e: io::Error| format!("hostPath {}: {e}", source.path);
    match kind {
        "DirectoryOrCreate" if !path.exists() => create_directory(path).map_err(with_path)?,
        "FileOrCreate" if !path.exists() => {
            let file = fs::File::create_new(path).map_err(with_path)?;
            (file.set_permissions(Permissions::from_mode(0o644))).map_err(with_path)?;
        }
        _ => {}
    }
    if kind.is_empty() {
        return Ok(path.to_owned()); // no type, no check: the path may appear later
    }
    let file_type = fs::metadata(path).map_err(with_path)?.file_type();
    let matches = match kind {
        "DirectoryOrCreate" | "Directory" => file_type.is_dir(),
        "FileOrCreate" | "File" => file_type.is_file(),
        "Socket" => file_type.is_socket(),
        "CharDevice" => file_type.is_char_device(),
        "BlockDevice" => file_type.is_block_device(),
        _ => return Err(format!("unknown hostPath type {kind:?}")),
    };
    if matches {
        Ok(path.to_owned())
    } else {
        Err(format!("hostPath {} is not of type {kind}", source.path))
    }
}

/// Checks the path again for a container that starts. One without a type is created if it is missing.
pub(super) fn prepare_for_container(source: &HostPathVolumeSource) -> io::Result<()> {
    let path = check(source).map_err(io::Error::other)?;
    if source.type_.as_deref().is_none_or(str::is_empty) {
        create_if_missing(&path)?;
    }
    Ok(())
}

/// Creates a directory and its missing parents with the mode 0755, whatever the umask.
fn create_directory(path: &Path) -> io::Result<()> {
    let missing: Vec<_> = path.ancestors().take_while(|p| !p.exists()).collect();
    fs::create_dir_all(path)?;
    let mut created = missing.into_iter();
    created.try_for_each(|path| fs::set_permissions(path, Permissions::from_mode(0o755)))
}

/// Creates the source of a bind mount as a directory if it is missing, as containerd does.
pub(super) fn create_if_missing(source: &Path) -> io::Result<()> {
    if source.exists() {
        return Ok(());
    }
    create_directory(source)
        .map_err(|e| io::Error::new(e.kind(), format!("cannot create {}: {e}", source.display())))
}

/// Returns whether a volume is the node's root directory, which needs no setup.
pub(super) fn is_root(volume: &Volume) -> bool {
    let source = volume.host_path.as_ref();
    source.is_some_and(|host| host.path == "/" && host.type_.as_deref() == Some("Directory"))
}

/// Returns the path of a `hostPath` volume that a container mounts for writing. The root directory
/// does not count for a host program, which has it in any case.
pub(super) fn written_path<'a>(pod: &Pod, volume: &'a Volume) -> Option<&'a Path> {
    let source = volume.host_path.as_ref()?;
    let is_written = pod_containers(pod).iter().any(|entry| {
        if is_root(volume) && is_host_program(entry) {
            return false;
        }
        let mut mounts = entry.container.volume_mounts.iter().flatten();
        mounts.any(|mount| mount.name == volume.name && mount.read_only != Some(true))
    });
    is_written.then(|| Path::new(&source.path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn created_paths_are_readable_by_every_user_under_a_strict_umask() {
        // All threads share the umask, so the test runs again in a process of its own.
        if std::env::var_os("TEST_UMASK").is_none() {
            let output = std::process::Command::new("sh")
                .args(["-c", r#"umask "$TEST_UMASK" && exec "$0" "$@""#])
                .arg(std::env::current_exe().unwrap())
                .arg("created_paths_are_readable_by_every_user_under_a_strict_umask")
                .env("TEST_UMASK", "077")
                .output()
                .unwrap();
            let report = String::from_utf8_lossy(&output.stdout);
            assert!(report.contains("ok. 1 passed"), "{report}");
            return;
        }

        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(&dir, Permissions::from_mode(0o700)).unwrap();
        for (name, type_) in [("a/b", "DirectoryOrCreate"), ("file", "FileOrCreate")] {
            let path = dir.path().join(name).display().to_string();
            let type_ = Some(type_.to_owned());
            check(&HostPathVolumeSource { path, type_ }).unwrap();
        }
        let mode = |name| fs::metadata(dir.path().join(name)).unwrap().permissions();
        let modes = [".", "a", "a/b", "file"].map(|name| mode(name).mode() & 0o777);
        assert_eq!(modes, [0o700, 0o755, 0o755, 0o644]);
    }

    #[test]
    fn missing_mount_source_becomes_a_directory_and_an_existing_one_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "x").unwrap();

        create_if_missing(&file).unwrap();
        assert_eq!(fs::read(&file).unwrap(), b"x");

        create_if_missing(&dir.path().join("new/device")).unwrap();
        assert!(dir.path().join("new/device").is_dir());

        let error = create_if_missing(&file.join("below")).unwrap_err();
        assert!(error.to_string().contains("file/below"), "{error}");
    }

    #[test]
    fn host_path_is_checked_against_its_type() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        fs::write(&file, "x").unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(dir.path().join("socket")).unwrap();
        let check = |name: &str, type_: &str| {
            check(&HostPathVolumeSource {
                path: dir.path().join(name).display().to_string(),
                type_: Some(type_.to_owned()),
            })
            .is_ok()
        };
        for (name, type_, ok) in [
            ("file", "File", true),
            ("file", "Directory", false),
            ("socket", "Socket", true),
            ("none", "Directory", false),
            ("none", "File", false),
            ("none", "", true),
            ("made/deep", "DirectoryOrCreate", true),
            ("made/file", "FileOrCreate", true),
            ("made/file", "DirectoryOrCreate", false),
            ("../x", "", false),
        ] {
            assert_eq!(check(name, type_), ok, "{name} {type_}");
        }
    }

    #[test]
    fn host_path_is_written_only_through_a_mount_that_is_not_read_only() {
        for is_read_only in [true, false] {
            let pod = serde_json::json!({ "spec": {
                "containers": [{
                    "name": "main",
                    "volumeMounts": [{ "name": "v", "mountPath": "/v", "readOnly": is_read_only }],
                }],
                "volumes": [{ "name": "v", "hostPath": { "path": "/srv" } }],
            }});
            let pod: Pod = serde_json::from_value(pod).unwrap();
            let volume = crate::spec::volumes(&pod).next().unwrap();

            assert_eq!(written_path(&pod, volume).is_none(), is_read_only);
        }
    }
}
