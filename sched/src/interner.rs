//! String interning for pods.

use crate::{PodInfo, Requirement};
use luthier_env::HashSet;
use std::sync::Arc;

/// A string interner that lets pods share equal namespaces, labels, annotations, images, selectors,
/// tolerations and node names.
///
/// Every decoded pod has its own copies of these strings. Pass the pods that stay in a
/// [`Snapshot`](crate::Snapshot) through one `Interner`. Unused strings are dropped whenever the
/// number of strings has doubled.
///
/// ```
/// use luthier_sched::{Interner, PodInfo};
/// use std::sync::Arc;
///
/// let mut interner = Interner::default();
/// let [a, b] = ["a", "b"].map(|name| interner.pod(&PodInfo::new(name).with_namespace("shop")));
/// assert!(Arc::ptr_eq(&a.namespace, &b.namespace));
/// assert_eq!(*a, PodInfo::new("a").with_namespace("shop"));
/// ```
#[derive(Debug, Default)]
pub struct Interner {
    strings: HashSet<Arc<str>>,
    /// The number of strings left by the last sweep.
    survivors: usize,
}

impl Interner {
    /// Returns an equal pod whose strings are interned.
    pub fn pod(&mut self, pod: &PodInfo) -> Arc<PodInfo> {
        if self.strings.len() > 2 * self.survivors {
            self.strings.retain(|s| Arc::strong_count(s) > 1);
            self.survivors = self.strings.len();
        }
        // Cloning drops the spare capacity of the vectors.
        let mut pod = pod.clone();
        self.intern([&mut pod.namespace]);
        self.intern(&mut pod.node_name);
        self.intern(&mut pod.images);
        self.intern(pod.labels.strings_mut());
        self.intern(pod.annotations.strings_mut());
        self.requirements(&mut pod.peers.requirements);
        for toleration in &mut pod.tolerations {
            self.intern([&mut toleration.key, &mut toleration.value]);
        }
        if let Some(selector) = &mut pod.selector {
            self.intern(selector.labels.iter_mut().flat_map(|(k, v)| [k, v]));
            for term in selector.any.iter_mut().flatten() {
                self.requirements(&mut term.labels);
            }
        }
        for spread in &mut pod.spread {
            self.intern([&mut spread.topology]);
            self.requirements(&mut spread.pods.requirements);
        }
        let preferred = pod.company.iter_mut().map(|weighted| &mut weighted.term);
        for term in preferred.chain(&mut pod.near).chain(&mut pod.apart) {
            self.intern(term.namespaces.iter_mut().chain([&mut term.topology]));
            self.requirements(&mut term.pods.requirements);
        }
        Arc::new(pod)
    }

    fn requirements(&mut self, requirements: &mut [Requirement]) {
        for r in requirements {
            self.intern(r.values.iter_mut().chain([&mut r.key]));
        }
    }

    fn intern<'a>(&mut self, strings: impl IntoIterator<Item = &'a mut Arc<str>>) {
        for string in strings {
            match self.strings.get(string) {
                Some(known) => *string = known.clone(),
                None => {
                    self.strings.insert(string.clone());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sweep_drops_only_unreferenced_strings() {
        let mut interner = Interner::default();
        let pod = |n: usize| PodInfo::new("p").with_namespace(n.to_string());
        let stays = interner.pod(&pod(0));
        for n in 1..1_000 {
            interner.pod(&pod(n));
        }
        assert!(interner.strings.len() < 10);
        assert!(Arc::ptr_eq(
            &stays.namespace,
            &interner.pod(&pod(0)).namespace
        ));
    }
}
