/// Defines a `#[non_exhaustive]` options struct. Required fields are arguments of `new`; every
/// other field has a default and a `with_` method.
macro_rules! options {
    ($(#[$m:meta])* $name:ident($($(#[$rm:meta])* $r:ident: $rt:ty),* $(,)?) {
        $($(#[$om:meta])* $o:ident / $with:ident: $ot:ty),* $(,)?
    }) => {
        $(#[$m])*
        #[derive(Clone, Debug, PartialEq)]
        #[non_exhaustive]
        pub struct $name {
            $($(#[$rm])* pub $r: $rt,)*
            $($(#[$om])* pub $o: $ot,)*
        }
        impl $name {
            /// Creates a value from the required fields, with defaults for all others.
            #[allow(clippy::new_without_default, reason = "defaults are made by new")]
            pub fn new($($r: impl Into<$rt>),*) -> Self {
                Self { $($r: $r.into(),)* $($o: Default::default(),)* }
            }
            $($(#[$om])*
            #[must_use]
            pub fn $with(mut self, value: impl Into<$ot>) -> Self {
                self.$o = value.into();
                self
            })*
        }
    };
}
pub(crate) use options;
