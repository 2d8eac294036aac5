//! A compact map of labels.

use std::sync::Arc;

/// The labels or annotations of a node, pod or namespace.
///
/// Most objects have few labels and a cluster may have a million pods, so the labels are stored in
/// a sorted vector without spare capacity.
///
/// ```
/// let labels = luthier_sched::LabelMap::from([("app", "web")]);
/// assert_eq!(labels.get("app").map(|value| &**value), Some("web"));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LabelMap(Vec<(Arc<str>, Arc<str>)>);

impl LabelMap {
    fn find(&self, key: &str) -> Result<usize, usize> {
        self.0.binary_search_by(|(k, _)| (**k).cmp(key))
    }

    /// Returns the value of the label `key`.
    pub fn get(&self, key: &str) -> Option<&Arc<str>> {
        Some(&self.0[self.find(key).ok()?].1)
    }

    /// Returns whether the label `key` is set.
    pub fn contains_key(&self, key: &str) -> bool {
        self.find(key).is_ok()
    }

    /// Sets a label and returns its previous value.
    pub fn insert(
        &mut self,
        key: impl Into<Arc<str>>,
        value: impl Into<Arc<str>>,
    ) -> Option<Arc<str>> {
        let (key, value) = (key.into(), value.into());
        match self.find(&key) {
            Ok(at) => Some(std::mem::replace(&mut self.0[at].1, value)),
            Err(at) => {
                self.0.reserve_exact(1);
                self.0.insert(at, (key, value));
                None
            }
        }
    }

    /// Returns the number of labels.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no labels.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the keys and values for interning. They may only be replaced by equal strings.
    pub(crate) fn strings_mut(&mut self) -> impl Iterator<Item = &mut Arc<str>> {
        self.0.iter_mut().flat_map(|(key, value)| [key, value])
    }

    /// Returns the labels in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &Arc<str>)> {
        self.0.iter().map(|(key, value)| (key, value))
    }
}

impl<K: Into<Arc<str>>, V: Into<Arc<str>>> FromIterator<(K, V)> for LabelMap {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(labels: I) -> Self {
        let mut map = Self::default();
        for (key, value) in labels {
            map.insert(key, value);
        }
        map
    }
}

impl<K: Into<Arc<str>>, V: Into<Arc<str>>, const N: usize> From<[(K, V); N]> for LabelMap {
    fn from(labels: [(K, V); N]) -> Self {
        labels.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_label_key_keeps_last_value() {
        let map = LabelMap::from([("b", "1"), ("a", "2"), ("b", "3")]);
        let all: Vec<_> = map.iter().map(|(k, v)| format!("{k}={v}")).collect();
        assert_eq!(all, ["a=2", "b=3"]);
        assert_eq!(map.get("b").map(|v| &**v), Some("3"));
        assert!(!map.contains_key("c") && map.len() == 2);
    }
}
