//! Deprecated aliases for renamed items.

#[deprecated(since = "0.1.0", note = "renamed to `ComponentRunner`")]
#[doc(hidden)]
pub type Leading = crate::ComponentRunner;

#[deprecated(since = "0.1.0", note = "renamed to `ControlPlaneComponent`")]
#[doc(hidden)]
pub use crate::ControlPlaneComponent as Role;

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    #[test]
    fn old_names_refer_to_the_new_types() {
        let _: Option<crate::ComponentRunner> = None::<crate::Leading>;
        let _: Option<crate::ControlPlaneComponent> = None::<crate::Role>;
    }
}
