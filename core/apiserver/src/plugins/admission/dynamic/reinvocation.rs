//! The choice of the webhooks or policies that run a second time.
//!
//! Sources: `k8s.io/apiserver/pkg/admission/reinvocation.go` and
//! `k8s.io/apiserver/pkg/admission/plugin/webhook/mutating/reinvocationcontext.go`.

use crate::extend::Reinvocation;
use luthier_object::tree::Tree;
use std::collections::BTreeSet;

/// The state of one plugin for one write.
#[derive(Clone, Default)]
pub(super) struct Repeats {
    /// Those with `IfNeeded` that have seen the object as it is.
    current: BTreeSet<String>,
    /// Those after whose call the object has changed.
    outdated: BTreeSet<String>,
    /// The object as this plugin left it.
    output: Option<Tree>,
}

#[derive(Clone, Copy)]
pub(super) enum Owner {
    Policies,
    Webhooks,
}

impl Repeats {
    pub(super) fn resume(owner: Owner, pass: &mut Reinvocation, new: Option<&Tree>) -> Self {
        let kept = pass.state.get_mut::<[Self; 2]>();
        let mut state = kept
            .map(|all| std::mem::take(&mut all[owner as usize]))
            .unwrap_or_default();
        if state
            .output
            .take()
            .zip(new)
            .is_some_and(|(left, new)| !left.equal(left.root(), new, new.root()))
        {
            state.changed(pass);
        }
        state
    }

    pub(super) fn is_due(&self, pass: &Reinvocation, key: &str) -> bool {
        !pass.is_repeat || self.outdated.contains(key)
    }

    pub(super) fn changed(&mut self, pass: &mut Reinvocation) {
        self.outdated.append(&mut self.current);
        pass.is_requested = true;
    }

    /// Asks for a second call if the object changes from now on.
    pub(super) fn subscribe(&mut self, key: &str) {
        self.current.insert(key.to_owned());
    }

    pub(super) fn suspend(mut self, owner: Owner, pass: &mut Reinvocation, new: Option<&Tree>) {
        if !pass.is_repeat && self.current.len() + self.outdated.len() > 0 {
            self.output = new.cloned();
            pass.state.get_or_insert_default::<[Self; 2]>()[owner as usize] = self;
        }
    }
}
