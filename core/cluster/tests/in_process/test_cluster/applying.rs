//! Applying files, folders, text and typed objects.

use crate::test_cluster::fixtures::{assert_fails, at, config_map};
use k8s_openapi::{
    api::core::v1::{ConfigMap, Pod},
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
};
use kube::{CustomResource, CustomResourceExt};
use luthier::{
    env::Cancel,
    manifests::apply_continuously,
    testing::{Manifests, RenderOptions, Result, TestCluster},
};
use serde::{Deserialize, Serialize};
use std::{fs, path::Path, time::Duration};

#[derive(Clone, CustomResource, Debug, Deserialize, Serialize, schemars::JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "AllowList", namespaced)]
struct AllowListSpec {
    size: u32,
    note: Option<String>,
}

fn map(name: &str, value: &str) -> String {
    format!("apiVersion: v1\nkind: ConfigMap\nmetadata:\n  name: {name}\ndata:\n  key: {value}\n")
}

fn write(folder: &Path, name: &str, content: impl AsRef<[u8]>) -> Result {
    let path = folder.join(name);
    fs::create_dir_all(path.parent().ok_or("no parent")?)?;
    Ok(fs::write(path, content)?)
}

async fn value(c: &TestCluster, name: &str) -> Result<serde_json::Value> {
    Ok(at(&c.api::<ConfigMap>().get(name).await?, "/data/key"))
}

#[test]
fn folder_is_applied_in_order_with_definitions_and_namespaces_first() {
    TestCluster::builder().with_nodes(0).run(1, async |c| {
        let folder = tempfile::tempdir()?;
        let dir = folder.path();
        let custom = "{ apiVersion: example.com/v1, kind: AllowList,
            metadata: { name: a, namespace: team }, spec: { size: 3 } }";
        write(
            dir,
            "a.yaml",
            format!("---\n# none\n---\n{custom}\n---\n{}---\n", map("m", "a")),
        )?;
        let pod = "{ apiVersion: v1, kind: Pod, metadata: { generateName: p- }, spec: {
            serviceAccountName: own, containers: [{ name: a, image: a }],
            volumes: [{ name: v, secret: { secretName: s, defaultMode: 0644 } }] } }";
        write(dir, "b/c/pod.YML", pod)?;
        write(dir, "b/last.yaml", map("m", "b"))?;
        write(
            dir,
            "y/crd.json",
            serde_json::to_string_pretty(&AllowList::crd())?,
        )?;
        let lists = r#"{ "apiVersion": "v1", "kind": "List", "items": [
                { "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": "team" } }] }
            { "apiVersion": "v1", "kind": "ServiceAccountList", "items": [
                { "metadata": { "name": "own", "uid": "1", "resourceVersion": "7" } }] }"#;
        write(dir, "z.json", lists)?;
        for ignored in ["README.md", ".hidden.yaml", ".git/a.yaml"] {
            write(dir, ignored, "not: [a manifest")?;
        }
        std::os::unix::fs::symlink(dir, dir.join("b/cycle"))?;
        c.apply(dir).await?;
        assert_eq!(c.api_in::<AllowList>("team").get("a").await?.spec.size, 3);
        assert_eq!(value(&c, "m").await?, "b");
        let pods = c.api::<Pod>().list(&Default::default()).await?;
        assert_eq!(
            at(&pods, "/items/0/spec/volumes/0/secret/defaultMode"),
            0o644
        );

        c.apply(dir.join("a.yaml")).await?;
        assert_eq!(value(&c, "m").await?, "a");
        Ok(())
    });
}

#[test]
fn byte_order_marks_and_windows_line_ends_are_read() {
    TestCluster::builder().api_only().run(1, async |c| {
        let folder = tempfile::tempdir()?;
        let text = |name| {
            let second = map(name, "|\n    é\n    b");
            format!("\u{feff}{}---\n{second}", map("first", "a")).replace('\n', "\r\n")
        };
        let utf16 = |name, bytes: fn(u16) -> [u8; 2]| {
            Vec::from_iter(text(name).encode_utf16().flat_map(bytes))
        };
        write(folder.path(), "1.yaml", text("utf8"))?;
        write(folder.path(), "2.yaml", utf16("le", u16::to_le_bytes))?;
        write(folder.path(), "3.yaml", utf16("be", u16::to_be_bytes))?;
        c.apply(folder.path()).await?;
        for name in ["utf8", "le", "be"] {
            assert_eq!(value(&c, name).await?, "é\nb\n");
        }
        Ok(())
    });
}

#[test]
fn error_names_the_file_the_document_and_the_cause() {
    TestCluster::builder().api_only().run(1, async |c| {
        let folder = tempfile::tempdir()?;
        let dir = folder.path();
        assert_fails(c.apply(dir).await, &["holds no objects"]);
        assert_fails(
            c.apply(dir.join("absent")).await,
            &["cannot read", "absent"],
        );
        assert_fails(c.apply(map("a", "a")).await, &["apply_yaml"]);
        let second = map("b", "b");
        for (document, cause, is_parsed) in [
            ("a: [1".to_owned(), "line 8", false),
            ("text".to_owned(), "expected an object", false),
            (second.replace("kind", "knid"), "kind is missing", false),
            (map("12", "b"), "metadata.name is 12", false),
            (
                "{ kind: List, items: [{}] }".into(),
                "item 1: apiVersion",
                false,
            ),
            (second.replace("data:\n  k", "date:\n  k"), "date", true),
            (map("B", "b"), "ConfigMap \"B\"", true),
            (second.replace("v1", "a.b/v1"), "does not serve", true),
            (second.replace("ConfigMap", "Map"), "does not serve", true),
        ] {
            write(dir, "bad.yaml", format!("{}---\n{document}", map("a", "a")))?;
            assert_fails(c.apply(dir).await, &["bad.yaml, document 2", cause]);
            assert!(is_parsed || value(&c, "a").await.is_err());
        }
        write(dir, "bad.yaml", b"a: \xe9")?;
        assert_fails(c.apply(dir).await, &["bad.yaml", "UTF-8"]);
        #[expect(clippy::disallowed_methods, reason = "the test moves files")]
        fs::rename(dir.join("bad.yaml"), dir.join("kustomization.yaml"))?;
        assert_fails(c.apply(dir).await, &["UTF-8", "kubectl kustomize"]);
        Ok(())
    });
}

#[test]
fn file_with_objects_is_no_chart_whatever_its_name() -> Result {
    let folder = tempfile::tempdir()?;
    write(folder.path(), "Chart.yaml", map("a", "b"))?;
    for path in [folder.path(), &folder.path().join("Chart.yaml")] {
        assert_eq!(Manifests::read(path)?.objects().count(), 1);
    }
    Ok(())
}

#[test]
fn kustomization_that_only_lists_local_resources_is_followed() {
    TestCluster::builder().api_only().run(1, async |c| {
        let folder = tempfile::tempdir()?;
        let dir = folder.path();
        write(dir, "crd/bases/a.yaml", map("a", "listed"))?;
        write(dir, "crd/patches/a.yaml", map("a", "unlisted"))?;
        let scaffold = "resources:\n- bases/a.yaml\n- .\n\npatches:\n#- path: patches/a.yaml\n";
        write(dir, "crd/kustomization.yaml", scaffold)?;
        c.apply(dir).await?;
        assert_eq!(value(&c, "a").await?, "listed");

        let options = RenderOptions::new().with_value("replicas", "2");
        assert_fails(Manifests::render(dir, &options), &["no Chart.yaml"]);
        write(dir, "default/kustomization.yaml", "resources: [missing]")?;
        assert_fails(
            c.apply(dir).await,
            &["default/kustomization.yaml", "no local file"],
        );
        Ok(())
    });
}

#[test]
fn top_level_field_without_a_value_is_left_out() {
    TestCluster::builder().api_only().run(1, async |c| {
        let mut definition = serde_json::to_value(AllowList::crd())?;
        definition["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["required"].take();
        c.apply_yaml(&definition.to_string()).await?;
        let sample = "apiVersion: example.com/v1\nkind: AllowList\nmetadata: { name: a }\nspec:\n";
        c.apply_yaml(sample).await
    });
}

#[test]
fn typed_objects_are_installed_applied_and_updated() {
    TestCluster::builder().api_only().run(1, async |c| {
        let list = AllowList::new(
            "a",
            AllowListSpec {
                size: 1,
                note: None,
            },
        );
        assert_fails(c.apply_object(&list).await, &["CustomResourceDefinition"]);
        c.install::<AllowList>().await?;
        c.install::<AllowList>().await?;
        let mut stored = c.apply_object(&list).await?;
        stored.spec.size = 2;
        let updated = c.apply_object(&stored).await?;
        assert_eq!(
            (updated.spec.size, updated.metadata.generation),
            (2, Some(2))
        );
        assert_fails(
            c.apply_object(&config_map("", 1)).await,
            &["name is missing"],
        );

        let mut rival: CustomResourceDefinition = AllowList::crd();
        rival.metadata.name = Some("rivals.example.com".into());
        rival.spec.names.plural = "rivals".into();
        assert_fails(c.apply_object(&rival).await, &["names are not accepted"]);
        Ok(())
    });
}

/// Starts to apply a folder, and returns a function that waits for some scans and returns the
/// failure of the health check.
fn watch_folder(c: &TestCluster, folder: &Path) -> impl AsyncFn() -> String + use<> {
    let env = c.env().clone();
    let work = apply_continuously(env.clone(), c.client(), folder.to_owned(), Cancel::new());
    env.spawn("manifests", work).detach();
    async move || {
        env.sleep(Duration::from_secs(35)).await;
        env.health().failure("manifests").unwrap_or_default()
    }
}

#[test]
fn watched_folder_applies_changes_honours_skip_and_deletes_nothing() {
    TestCluster::builder().with_nodes(0).run(1, async |c| {
        let folder = tempfile::tempdir()?;
        let dir = &folder.path().join("absent");
        let scanned = watch_folder(&c, dir);
        assert_eq!(scanned().await, "");
        let custom = "{ apiVersion: example.com/v1, kind: AllowList, metadata: { name: a }, spec: { size: 3 } }";
        write(dir, "a.yaml", custom)?;
        write(dir, "z/crd.json", serde_json::to_vec(&AllowList::crd())?)?;
        write(dir, "m.yml", map("m", "first"))?;
        write(dir, "empty.yaml", "# nothing\n")?;
        write(dir, ".hidden.yaml", "{")?;
        std::os::unix::fs::symlink(dir, dir.join("cycle"))?;
        scanned().await;
        assert_eq!(c.env().health().metrics()["manifests"].failures, 0);
        assert_eq!(c.api::<AllowList>().get("a").await?.spec.size, 3);

        write(dir, "m.yml", map("m", "second"))?;
        scanned().await;
        write(dir, "m.yml.skip", "")?;
        write(dir, "m.yml", map("m", "last"))?;
        fs::remove_file(dir.join("a.yaml"))?;
        scanned().await;
        assert_eq!(value(&c, "m").await?, "second");
        fs::remove_file(dir.join("m.yml.skip"))?;
        scanned().await;
        assert_eq!(value(&c, "m").await?, "last");
        c.api::<AllowList>().get("a").await?;
        Ok(())
    });
}

#[test]
fn watched_folder_reports_bad_files_applies_the_rest_and_retries() {
    TestCluster::builder().with_nodes(0).run(1, async |c| {
        let folder = tempfile::tempdir()?;
        let dir = folder.path();
        let scanned = watch_folder(&c, dir);
        let object =
            |metadata| format!("{{ apiVersion: v1, kind: ConfigMap, metadata: {{ {metadata} }} }}");
        write(dir, "z.yaml", map("other", "applied"))?;
        for (text, cause, applies_rest) in [
            ("password: hunter2\nkind: [".to_owned(), "line", false),
            (object("generateName: a-"), "set metadata.name", true),
            (
                object("name: a, namespace: late"),
                "\"late\" not found",
                true,
            ),
        ] {
            write(
                dir,
                "bad.yaml",
                format!("{text}\n---\n{}", map("rest", "applied")),
            )?;
            let failure = scanned().await;
            assert!(
                failure.contains("bad.yaml, document 1") && failure.contains(cause),
                "{failure}"
            );
            assert!(!failure.contains("hunter2"), "{failure}");
            assert_eq!(value(&c, "rest").await.is_ok(), applies_rest);
            assert_eq!(value(&c, "other").await?, "applied");
        }
        c.apply_yaml("{ apiVersion: v1, kind: Namespace, metadata: { name: late } }")
            .await?;
        assert_eq!(scanned().await, "");
        kube::Api::<ConfigMap>::namespaced(c.client(), "late")
            .get("a")
            .await?;
        Ok(())
    });
}
