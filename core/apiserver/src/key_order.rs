//! The order of keys in a custom object.

use luthier_object::tree::Tree;

/// Sorts the keys of a custom object's content, labels and annotations, as the encoder of Kubernetes
/// does. Operators hash those as they arrive.
pub(crate) fn sort_content(object: &mut Tree) {
    let content = object
        .fields(object.root())
        .filter(|(name, _)| *name != "metadata");
    let mut parts = Vec::from_iter(content.map(|(_, at)| at));
    parts.extend(
        ["labels", "annotations"]
            .iter()
            .filter_map(|it| object.path(&["metadata", it])),
    );
    for part in parts {
        // An object that is nested too deeply is refused when it is encoded.
        let _ = object.sort_fields(part);
    }
}
