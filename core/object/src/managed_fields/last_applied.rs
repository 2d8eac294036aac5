//! The annotation of kubectl's client-side apply, which lets users switch between the two forms.
//!
//! Sources: `k8s.io/apimachinery/pkg/util/managedfields/internal/lastappliedmanager.go` and
//! `k8s.io/apimachinery/pkg/util/managedfields/internal/lastappliedupdater.go`.

use std::collections::BTreeSet;

use super::{TypedValue, compare::Changes, owned::owned};
use crate::kinds::Kind;
use crate::tree::Tree;

/// The only manager for which the annotation counts.
pub(super) const MANAGER: &str = "kubectl";
const ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";
const ANNOTATIONS: &[&str] = &["metadata", "annotations"];
/// The size of all annotations beyond which validation would reject the object.
const MAX_ANNOTATIONS_BYTES: usize = 256 << 10;

/// Returns the paths whose values still match the annotation. kubectl takes them without conflict.
pub(super) fn unchanged_paths(kind: &Kind, old: &Tree) -> Option<BTreeSet<String>> {
    let text = old.field_str(old.path(ANNOTATIONS)?, ANNOTATION)?;
    let config = Tree::parse(text.into_owned().into()).ok()?;
    if config.field_str(config.root(), "apiVersion")? != kind.api_version() {
        return None;
    }
    let mut set = owned(&kind.schema, kind.root, TypedValue::root(&config)).ok()?;
    let changes = Changes::between(kind, &config, old);
    set.subtract(&changes.written);
    set.subtract(&changes.removed);
    Some(set.paths().into_iter().collect())
}

/// Sets the annotation to `config`, if the object has it.
pub(super) fn renew(new: &mut Tree, config: &Tree) {
    let Some(all) = new
        .path(ANNOTATIONS)
        .filter(|all| !new.text(*all, &[ANNOTATION]).is_empty())
    else {
        return;
    };
    let (mut config, mut text) = (config.clone(), String::new());
    if let Some(own) = config.path(ANNOTATIONS) {
        config.remove(own, ANNOTATION);
    }
    config.push_sorted(config.root(), &mut text);
    // kubectl compares the annotation with the output of Go's encoder.
    for special in ['<', '>', '&', '\u{2028}', '\u{2029}'] {
        text = text.replace(special, &format!("\\u{:04x}", u32::from(special)));
    }
    new.set(all, ANNOTATION, &(text + "\n"));
    let sizes = new
        .fields(all)
        .map(|(name, at)| name.len() + new.text(at, &[]).len());
    if sizes.sum::<usize>() > MAX_ANNOTATIONS_BYTES {
        new.remove(all, ANNOTATION);
    }
}
