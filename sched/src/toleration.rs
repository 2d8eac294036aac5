//! Tolerations for the taints of nodes and devices.
//!
//! Source: `k8s.io/api/core/v1/toleration.go`.

use crate::{Taint, TaintEffect};
use std::sync::Arc;

/// A toleration, which lets a pod run on nodes with matching taints.
///
/// ```
/// use luthier_sched::{TaintEffect, Taint, Toleration};
///
/// let taint = Taint::new("dedicated", "db", TaintEffect::NoSchedule);
/// assert!(Toleration::exists("dedicated").covers(&taint));
/// assert!(!Toleration::equal("dedicated", "web").covers(&taint));
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Toleration {
    /// The taint key to match. An empty key with [`TolerationOperator::Exists`] matches every
    /// taint.
    pub key: Arc<str>,
    /// The operator for comparing `value`.
    pub operator: TolerationOperator,
    /// The taint value to match.
    pub value: Arc<str>,
    /// The taint effect to match. `None` matches every effect.
    pub effect: Option<TaintEffect>,
}

/// The operator that compares a toleration's value with a taint's.
#[derive(Copy, Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TolerationOperator {
    /// Matches an equal value.
    Equal,
    /// Matches any value.
    Exists,
}

impl Toleration {
    /// Creates a toleration for taints with this key and value, and any effect.
    pub fn equal(key: impl Into<Arc<str>>, value: impl Into<Arc<str>>) -> Self {
        Self {
            key: key.into(),
            operator: TolerationOperator::Equal,
            value: value.into(),
            effect: None,
        }
    }

    /// Creates a toleration for taints with this key and any value. An empty key matches every
    /// taint.
    pub fn exists(key: impl Into<Arc<str>>) -> Self {
        Self {
            key: key.into(),
            operator: TolerationOperator::Exists,
            value: "".into(),
            effect: None,
        }
    }

    /// Restricts the toleration to one effect.
    pub fn with_effect(mut self, effect: TaintEffect) -> Self {
        self.effect = Some(effect);
        self
    }

    /// Returns whether the toleration matches `taint`.
    pub fn covers(&self, taint: &Taint) -> bool {
        self.effect.is_none_or(|e| e == taint.effect)
            && (self.key.is_empty() || self.key == taint.key)
            && match self.operator {
                TolerationOperator::Equal => self.value == taint.value,
                TolerationOperator::Exists => true,
            }
    }
}
