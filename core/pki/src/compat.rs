//! Deprecated aliases for renamed items.

#[deprecated(since = "0.1.0", note = "renamed to `CertificateAuthority`")]
#[doc(hidden)]
pub type Authority = crate::CertificateAuthority;

#[deprecated(since = "0.1.0", note = "renamed to `CertificateTemplate`")]
#[doc(hidden)]
pub type Template = crate::CertificateTemplate;

#[deprecated(since = "0.1.0", note = "renamed to `PkiDir`")]
#[doc(hidden)]
pub type Directory = crate::PkiDir;

#[deprecated(since = "0.1.0", note = "renamed to `ControlPlaneKeys`")]
#[doc(hidden)]
pub type MasterKeys = crate::ControlPlaneKeys;

#[cfg(test)]
#[allow(deprecated)]
mod tests {
    #[test]
    fn old_names_refer_to_the_new_types() {
        let _: Option<crate::CertificateAuthority> = None::<crate::Authority>;
        let _: Option<crate::CertificateTemplate> = None::<crate::Template>;
        let _: Option<crate::PkiDir> = None::<crate::Directory>;
        let _: Option<crate::ControlPlaneKeys> = None::<crate::MasterKeys>;
    }
}
