//! Builds the files of ConfigMap, Secret, downward API and projected volumes.
//!
//! Sources: `pkg/volume/configmap`, `pkg/volume/secret`, `pkg/volume/downwardapi` and
//! `pkg/volume/projected`.

use crate::spec::{
    api_objects::Fetched,
    containers::{ContainerRole, pod_container, pod_containers},
    environment::{References, field, resource},
};
use k8s_openapi::api::core::v1::{DownwardAPIVolumeFile, KeyToPath, Pod, Volume};
use std::collections::BTreeMap;

/// The maximum total size of the files in one pod's volumes, since they are built in memory. One
/// key can be projected to any number of paths.
const MAX_POD_BYTES: usize = 128 << 20;
/// The minimum space that a file takes on disk or in a tmpfs.
const MIN_FILE_BYTES: usize = 4096;

/// A file of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct File {
    /// The path relative to the volume, without `..`.
    pub(super) path: String,
    pub(super) data: Vec<u8>,
    pub(super) mode: u32,
    /// The owner's UID, or `None` for the agent's user.
    pub(super) owner: Option<u32>,
}

/// Returns the files of a volume whose content comes from the API, or `None` for other volume
/// types. Their size is added to `pod_bytes`.
///
/// # Errors
/// A required object or key is missing, or `pod_bytes` exceeds [`MAX_POD_BYTES`].
pub(super) fn files(
    pod: &Pod,
    volume: &Volume,
    fetched: &Fetched,
    refs: &References,
    pod_bytes: &mut usize,
) -> Result<Option<Vec<File>>, String> {
    let mut all = PayloadBuilder {
        pod,
        fetched,
        refs,
        pod_bytes,
        files: BTreeMap::new(),
        mode: 0o644,
    };
    if let Some(v) = &volume.config_map {
        all.mode = mode(v.default_mode, 0o644);
        all.config_map(&v.name, v.items.as_deref(), v.optional)?;
    } else if let Some(v) = &volume.secret {
        all.mode = mode(v.default_mode, 0o644);
        let name = v.secret_name.as_deref().unwrap_or_default();
        all.secret(name, v.items.as_deref(), v.optional)?;
    } else if let Some(v) = &volume.downward_api {
        all.mode = mode(v.default_mode, 0o644);
        all.downward(v.items.as_deref())?;
    } else if let Some(v) = &volume.projected {
        all.mode = mode(v.default_mode, 0o644);
        for source in v.sources.iter().flatten() {
            if let Some(s) = &source.config_map {
                all.config_map(&s.name, s.items.as_deref(), s.optional)?;
            } else if let Some(s) = &source.secret {
                all.secret(&s.name, s.items.as_deref(), s.optional)?;
            } else if let Some(s) = &source.downward_api {
                all.downward(s.items.as_deref())?;
            } else if let Some(s) = &source.service_account_token {
                let token = fetched.tokens.get(&(volume.name.clone(), s.path.clone()));
                let token = token.ok_or("there is no token yet")?;
                all.token(&s.path, &token.text)?;
            } else if *source != Default::default() {
                return Err("this node cannot project a source of this kind".to_owned());
            }
        }
    } else {
        return Ok(None);
    }
    Ok(Some(all.files.into_values().collect()))
}

fn mode(given: Option<i32>, default: u32) -> u32 {
    given.map_or(default, |m| m as u32 & 0o777)
}

struct PayloadBuilder<'a> {
    pod: &'a Pod,
    fetched: &'a Fetched,
    refs: &'a References,
    pod_bytes: &'a mut usize,
    /// The files by path. A later file replaces an earlier one.
    files: BTreeMap<String, File>,
    mode: u32,
}

impl PayloadBuilder<'_> {
    fn config_map(
        &mut self,
        name: &str,
        items: Option<&[KeyToPath]>,
        optional: Option<bool>,
    ) -> Result<(), String> {
        let Some(Some(map)) = self.fetched.config_maps.get(name) else {
            return missing("configmap", name, optional);
        };
        let text = map.data.iter().flatten();
        let text = text.map(|(k, v)| (k.clone(), v.clone().into_bytes()));
        let binary = map.binary_data.iter().flatten();
        let binary = binary.map(|(k, v)| (k.clone(), v.0.clone()));
        self.keys(name, text.chain(binary).collect(), items, optional)
    }

    fn secret(
        &mut self,
        name: &str,
        items: Option<&[KeyToPath]>,
        optional: Option<bool>,
    ) -> Result<(), String> {
        let Some(Some(secret)) = self.fetched.secrets.get(name) else {
            return missing("secret", name, optional);
        };
        let data = secret.data.iter().flatten();
        let data = data.map(|(k, v)| (k.clone(), v.0.clone())).collect();
        self.keys(name, data, items, optional)
    }

    fn keys(
        &mut self,
        name: &str,
        data: BTreeMap<String, Vec<u8>>,
        items: Option<&[KeyToPath]>,
        optional: Option<bool>,
    ) -> Result<(), String> {
        let Some(items) = items.filter(|i| !i.is_empty()) else {
            for (key, value) in data {
                self.put(&key, value, None)?;
            }
            return Ok(());
        };
        for item in items {
            match data.get(&item.key) {
                Some(value) => self.put(&item.path, value.clone(), item.mode)?,
                None if optional == Some(true) => {}
                None => return Err(format!("{name:?} has no key {:?}", item.key)),
            }
        }
        Ok(())
    }

    fn downward(&mut self, items: Option<&[DownwardAPIVolumeFile]>) -> Result<(), String> {
        for item in items.into_iter().flatten() {
            let text = if let Some(at) = &item.field_ref {
                field(self.pod, &at.field_path, self.refs).map_err(|e| e.to_string())?
            } else if let Some(at) = &item.resource_field_ref {
                let name = at.container_name.as_deref().unwrap_or_default();
                let of = pod_container(self.pod, name);
                let of = of.ok_or_else(|| format!("no container {name:?} in the pod"))?;
                let allocatable = &self.refs.allocatable;
                resource(
                    &of.container,
                    &at.resource,
                    at.divisor.as_ref(),
                    allocatable,
                )
                .map_err(|e| e.to_string())?
            } else {
                return Err(format!(
                    "downward API item {:?} needs a fieldRef or a resourceFieldRef",
                    item.path
                ));
            };
            self.put(&item.path, text.into_bytes(), item.mode)?;
        }
        Ok(())
    }

    /// Adds a token, which is private to the pod's user and `fsGroup` if the spec names them.
    fn token(&mut self, path: &str, text: &str) -> Result<(), String> {
        let security = self
            .pod
            .spec
            .as_ref()
            .and_then(|s| s.security_context.as_ref());
        let owner = common_user(self.pod);
        let private = owner.is_some() || security.is_some_and(|s| s.fs_group.is_some());
        self.insert(File {
            path: path.to_owned(),
            data: text.into(),
            mode: if private { 0o600 } else { self.mode },
            owner,
        })
    }

    fn put(&mut self, path: &str, data: Vec<u8>, own_mode: Option<i32>) -> Result<(), String> {
        self.insert(File {
            path: path.to_owned(),
            data,
            mode: mode(own_mode, self.mode),
            owner: None,
        })
    }

    fn insert(&mut self, mut file: File) -> Result<(), String> {
        *self.pod_bytes += file.data.len().max(MIN_FILE_BYTES);
        if *self.pod_bytes > MAX_POD_BYTES {
            let limit = MAX_POD_BYTES >> 20;
            return Err(format!("the files of the pod's volumes exceed {limit} MiB"));
        }
        let parts = file
            .path
            .split('/')
            .filter(|part| !matches!(*part, "" | "."));
        let parts: Vec<_> = parts.collect();
        let path = parts.join("/");
        let escapes = file.path.starts_with('/') || parts.contains(&"..");
        if escapes || path.is_empty() || path.starts_with("..") || path.contains('\0') {
            return Err(format!(
                "invalid file path {:?}: expected a relative path without '..'",
                file.path
            ));
        }
        file.path.clone_from(&path);
        self.files.insert(path, file);
        Ok(())
    }
}

/// Returns the `runAsUser` that all of the pod's containers have, if there is one.
fn common_user(pod: &Pod) -> Option<u32> {
    let of_pod = pod.spec.as_ref()?.security_context.as_ref();
    let pod_containers = pod_containers(pod);
    let mut users = pod_containers
        .iter()
        .filter(|m| m.role != ContainerRole::Ephemeral)
        .map(|m| {
            let own = m.container.security_context.as_ref();
            own.and_then(|s| s.run_as_user)
                .or_else(|| of_pod?.run_as_user)
        });
    let first = users.next()??;
    let same = users.all(|user| user == Some(first));
    u32::try_from(first).ok().filter(|_| same)
}

fn missing(kind: &str, name: &str, optional: Option<bool>) -> Result<(), String> {
    match optional {
        Some(true) => Ok(()),
        _ => Err(format!("{kind} {name:?} not found")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::api_objects::Token;
    use luthier_env::WallTime;
    use serde_json::{Value, from_value, json};
    use std::sync::Arc;

    fn run(volume: Value) -> Result<String, String> {
        let mut volume = volume;
        volume["name"] = json!("v");
        let mut fetched = Fetched::default();
        let map = json!({"data": {"a": "1", "b": "2"}, "binaryData": {"c": "AAE="}});
        let map = Some(Arc::new(from_value(map).unwrap()));
        fetched.config_maps.insert("m".into(), map);
        let secret = Some(Arc::new(
            from_value(json!({"data": {"pw": "aGk="}})).unwrap(),
        ));
        fetched.secrets.insert("s".into(), secret);
        let token = Token {
            text: "T".into(),
            renew: WallTime(0),
        };
        fetched.tokens.insert(("v".into(), "token".into()), token);
        let pod: Pod = from_value(json!({"metadata": {"labels": {"app": "x"}},
            "spec": {"containers": [{"name": "c", "resources": {"limits": {"cpu": "2"}}}]}}))
        .unwrap();
        let volume: Volume = from_value(volume).unwrap();
        let files = files(&pod, &volume, &fetched, &References::default(), &mut 0)?;
        let summary = files.unwrap().into_iter().map(|f| {
            format!(
                "{}={}:{:o}",
                f.path,
                String::from_utf8_lossy(&f.data),
                f.mode
            )
        });
        Ok(summary.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn one_key_at_too_many_paths_is_refused() {
        let item = |i: usize| json!({"key": "a", "path": i.to_string()});
        let items: Vec<_> = (0..=MAX_POD_BYTES / MIN_FILE_BYTES).map(item).collect();
        let error = run(json!({"configMap": {"name": "m", "items": items}})).unwrap_err();
        assert!(error.contains("exceed 128 MiB"), "{error}");
    }

    #[test]
    fn payload_is_built_from_each_source_type() {
        for (volume, expected) in [
            (
                json!({"configMap": {"name": "m"}}),
                "a=1:644 b=2:644 c=\0\u{1}:644",
            ),
            (
                json!({"configMap": {"name": "m", "defaultMode": 0o400, "items": [
                    {"key": "a", "path": "x/y"}, {"key": "b", "path": "z", "mode": 0o755}]}}),
                "x/y=1:400 z=2:755",
            ),
            (
                json!({"configMap": {"name": "m", "items": [
                    {"key": "a", "path": "x"}, {"key": "a", "path": "./y"}]}}),
                "x=1:644 y=1:644",
            ),
            (json!({"secret": {"secretName": "s"}}), "pw=hi:644"),
            (
                json!({"secret": {"secretName": "none", "optional": true}}),
                "",
            ),
            (
                json!({"downwardAPI": {"items": [
                    {"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}},
                    {"path": "cpu", "resourceFieldRef": {"containerName": "c", "resource": "limits.cpu"}}]}}),
                "cpu=2:644 labels=app=\"x\":644",
            ),
            (
                json!({"projected": {"sources": [
                    {"serviceAccountToken": {"path": "token"}},
                    {"configMap": {"name": "m", "items": [{"key": "a", "path": "ca.crt"}]}},
                    {"secret": {"name": "s"}}]}}),
                "ca.crt=1:644 pw=hi:644 token=T:644",
            ),
        ] {
            assert_eq!(run(volume.clone()).as_deref(), Ok(expected), "{volume}");
        }
        for bad in [
            json!({"configMap": {"name": "none"}}),
            json!({"configMap": {"name": "m", "items": [{"key": "none", "path": "x"}]}}),
            json!({"configMap": {"name": "m", "items": [{"key": "a", "path": "../x"}]}}),
            json!({"configMap": {"name": "m", "items": [{"key": "a", "path": "/x"}]}}),
            json!({"configMap": {"name": "m", "items": [{"key": "a", "path": "..data"}]}}),
        ] {
            assert!(run(bad.clone()).is_err(), "{bad}");
        }
    }
}
