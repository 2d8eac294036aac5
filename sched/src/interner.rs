use crate::{PodInfo, Requirement};
use std::{collections::BTreeSet, sync::Arc};

/// Makes pods share the strings that they have in common: namespaces, labels, images, selectors, tolerations, names of nodes.
///
/// Pods that are decoded one by one each bring their own copies. Pass those that stay in a [`Snapshot`](crate::Snapshot) through one
/// `Interner`. Strings that no pod has any more are dropped whenever the number of all has doubled.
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
    strings: BTreeSet<Arc<str>>,
    /// How many the last sweep left.
    survivors: usize,
}

impl Interner {
    /// An equal pod that takes less memory.
    pub fn pod(&mut self, pod: &PodInfo) -> Arc<PodInfo> {
        if self.strings.len() > 2 * self.survivors {
            self.strings.retain(|s| Arc::strong_count(s) > 1);
            self.survivors = self.strings.len();
        }
        // The lists of a clone have no spare capacity
        let mut pod = pod.clone();
        self.share([&mut pod.namespace]);
        self.share(&mut pod.node_name);
        self.share(&mut pod.images);
        self.share(pod.labels.strings_mut());
        self.requirements(&mut pod.peers.requirements);
        for toleration in &mut pod.tolerations {
            self.share([&mut toleration.key, &mut toleration.value]);
        }
        if let Some(selector) = &mut pod.selector {
            self.share(selector.labels.iter_mut().flat_map(|(k, v)| [k, v]));
            for term in selector.any.iter_mut().flatten() {
                self.requirements(&mut term.labels);
            }
        }
        for spread in &mut pod.spread {
            self.share([&mut spread.topology]);
            self.requirements(&mut spread.pods.requirements);
        }
        let preferred = pod.company.iter_mut().map(|wish| &mut wish.term);
        for term in preferred.chain(&mut pod.near).chain(&mut pod.apart) {
            self.share(term.namespaces.iter_mut().chain([&mut term.topology]));
            self.requirements(&mut term.pods.requirements);
        }
        Arc::new(pod)
    }

    fn requirements(&mut self, requirements: &mut [Requirement]) {
        for r in requirements {
            self.share(r.values.iter_mut().chain([&mut r.key]));
        }
    }

    fn share<'a>(&mut self, strings: impl IntoIterator<Item = &'a mut Arc<str>>) {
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
    fn only_strings_of_pods_that_are_gone_are_dropped() {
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
