//! The fields of a pod that no built-in loop reads.
//!
//! They are most of a decoded pod: an item of `volumes` alone takes kilobytes. The controllers and
//! the scheduler only patch pods, so a write never erases what their cache lacks.

/// Fields of `spec`. The loops read the volumes that attach or claim storage.
const OF_SPEC: &[&str] = &[
    "dnsConfig",
    "dnsPolicy",
    "ephemeralContainers",
    "imagePullSecrets",
    "securityContext",
    "serviceAccount",
    "serviceAccountName",
    "volumes[configMap]",
    "volumes[downwardAPI]",
    "volumes[emptyDir]",
    "volumes[hostPath]",
    "volumes[projected]",
    "volumes[secret]",
];

const OF_CONTAINER: &[&str] = &[
    "args",
    "command",
    "env",
    "envFrom",
    "imagePullPolicy",
    "lifecycle",
    "livenessProbe",
    "readinessProbe",
    "securityContext",
    "startupProbe",
    "terminationMessagePath",
    "terminationMessagePolicy",
    "volumeDevices",
    "volumeMounts",
    "workingDir",
];

const OF_CONTAINER_STATUS: &[&str] = &["containerID", "imageID", "lastState", "volumeMounts"];

/// Returns the paths for [`luthier_kube::Informers::without_fields`].
pub(super) fn of_pods() -> impl Iterator<Item = String> {
    let parents = [
        ("spec", OF_SPEC),
        ("spec.containers", OF_CONTAINER),
        ("spec.initContainers", OF_CONTAINER),
        ("status.containerStatuses", OF_CONTAINER_STATUS),
        ("status.initContainerStatuses", OF_CONTAINER_STATUS),
    ];
    parents
        .into_iter()
        .flat_map(|(parent, fields)| fields.iter().map(move |field| format!("{parent}.{field}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{collections::BTreeSet, fs, path::Path};

    /// The code that reads the cache of pods, relative to the repository.
    const READERS: [&str; 6] = [
        "core/controllers/src",
        "core/kube/src/indexes.rs",
        "core/kube/src/rules",
        "net/kube/src/load_balancer",
        "net/kube/src/load_balancer.rs",
        "sched/kube/src",
    ];

    /// Fields with the same name that do not belong to a cached pod, by the start of a file's path.
    const OTHER_FIELDS: [(&str, &str); 4] = [
        // It makes a pod from a template.
        ("core/controllers/src/job/pods.rs", "env"),
        ("core/controllers/src/service_account/tokens.rs", "secret"),
        ("sched/kube/src/config", "args"),
        // It lists the pods itself.
        ("sched/kube/src/drain", "emptydir"),
    ];

    /// The names of values whose fields are a loop's own, such as `cx.env`.
    const LOOP_VALUES: [&str; 6] = ["context", "controller", "cx", "executor", "parts", "self"];

    /// Returns the lower-case names, without underscores, that `source` reads as `value.name`.
    fn fields_read(source: &str) -> BTreeSet<String> {
        let is_name = |c: char| c.is_alphanumeric() || c == '_';
        let mut fields = BTreeSet::new();
        for (at, _) in source.match_indices('.') {
            let receiver = source[..at].trim_end().rsplit(|c| !is_name(c)).next();
            let after = &source[at + 1..];
            let (name, rest) = after.split_at(after.find(|c| !is_name(c)).unwrap_or(0));
            let is_method = rest.starts_with('(');
            if !is_method && !LOOP_VALUES.contains(&receiver.unwrap_or_default()) {
                fields.insert(name.replace('_', "").to_lowercase());
            }
        }
        fields
    }

    fn check(root: &Path, path: &str, omitted: &BTreeSet<String>, found: &mut Vec<String>) {
        if path.contains("test") || path.contains("golden") {
            return;
        }
        if let Ok(entries) = fs::read_dir(root.join(path)) {
            for entry in entries {
                let inner = format!("{path}/{}", entry.unwrap().file_name().display());
                check(root, &inner, omitted, found);
            }
            return;
        }

        let source = fs::read_to_string(root.join(path)).unwrap();
        let source = source.split("\nmod tests {").next().unwrap();
        for field in fields_read(source).intersection(omitted) {
            let mut others = OTHER_FIELDS.iter();
            if !others.any(|(start, name)| path.starts_with(start) && name == field) {
                found.push(format!("{path}: {field}"));
            }
        }
    }

    #[test]
    fn no_built_in_loop_names_an_omitted_field_of_a_pod() {
        let last_name = |path: String| {
            let name = path.trim_end_matches(']').rsplit(['.', '[']).next();
            name.unwrap().to_lowercase()
        };
        let omitted = of_pods().map(last_name).collect();
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");

        let mut found = vec![];
        for path in READERS {
            check(&root, path, &omitted, &mut found);
        }
        assert!(
            found.is_empty(),
            "keep these in the cache, or add them to OTHER_FIELDS if no cached pod is read: {found:?}"
        );
    }
}
