//! Device classes, and the extended resources that they provide.
//!
//! Source: `k8s.io/dynamic-resource-allocation/deviceclass/extendedresourcecache`.

use crate::device_types::{IMPLICIT_RESOURCE_PREFIX, Selectors};
use luthier_env::WallTime;
use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

/// A class's creation time and name, which sort the preferred class first.
type Rank = (Reverse<WallTime>, Arc<str>);

#[derive(Clone, Debug, Default)]
pub(super) struct Classes {
    pub(super) selectors: BTreeMap<Arc<str>, Selectors>,
    /// The resource that each class names, and the class's creation time.
    resource_of: BTreeMap<Arc<str>, (Arc<str>, WallTime)>,
    by_resource: BTreeMap<Arc<str>, BTreeSet<Rank>>,
}

impl Classes {
    pub(super) fn providing(&self, resource: &str) -> Option<&Arc<str>> {
        let class = match resource.strip_prefix(IMPLICIT_RESOURCE_PREFIX) {
            Some(class) => class,
            None => &*self.by_resource.get(resource)?.first()?.1,
        };
        Some(self.selectors.get_key_value(class)?.0)
    }

    pub(super) fn set_resource(&mut self, class: Arc<str>, resource: Option<(Arc<str>, WallTime)>) {
        if let Some((old, created)) = self.resource_of.remove(&class)
            && let Some(classes) = self.by_resource.get_mut(&old)
        {
            classes.remove(&(Reverse(created), class.clone()));
            if classes.is_empty() {
                self.by_resource.remove(&old);
            }
        }

        if let Some((name, created)) = resource {
            let classes = self.by_resource.entry(name.clone()).or_default();
            classes.insert((Reverse(created), class.clone()));
            self.resource_of.insert(class, (name, created));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_class_provides_a_resource_and_the_next_takes_over() {
        let mut classes = Classes::default();
        for (name, created) in [("old", 1), ("b", 2), ("a", 2)] {
            classes.selectors.insert(name.into(), vec![]);
            classes.set_resource(name.into(), Some(("x.io/gpu".into(), WallTime(created))));
        }

        for name in ["a", "b", "old"] {
            assert_eq!(classes.providing("x.io/gpu"), Some(&name.into()));
            classes.set_resource(name.into(), None);
        }
        assert_eq!(classes.providing("x.io/gpu"), None);

        let implicit = |class| classes.providing(&format!("{IMPLICIT_RESOURCE_PREFIX}{class}"));
        assert_eq!(implicit("old"), Some(&"old".into()));
        assert_eq!(implicit("unknown"), None);
    }
}
