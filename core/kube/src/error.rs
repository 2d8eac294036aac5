/// An extension trait that classifies errors from the Kubernetes API.
///
/// ```
/// use luthier_kube::ApiError;
///
/// let status = r#"{"code": 409, "reason": "AlreadyExists", "message": "exists"}"#;
/// let error = kube::Error::Api(serde_json::from_str(status).unwrap());
/// assert!(error.is_already_exists() && !error.is_conflict());
/// ```
pub trait ApiError {
    /// Returns the HTTP status code, if the server responded with a `Status`.
    fn status(&self) -> Option<u16>;
    /// Returns the `reason` of the `Status`, or an empty string.
    fn reason(&self) -> &str;

    /// Returns whether the object does not exist (404).
    fn is_not_found(&self) -> bool {
        self.status() == Some(404)
    }
    /// Returns whether the object changed since it was read (409). Reread it and retry.
    fn is_conflict(&self) -> bool {
        self.status() == Some(409) && self.reason() != "AlreadyExists"
    }
    /// Returns whether an object of that name already exists.
    fn is_already_exists(&self) -> bool {
        self.reason() == "AlreadyExists"
    }
    /// Returns whether a create was rejected because the namespace is terminating.
    fn is_terminating(&self) -> bool;
}

impl ApiError for kube::Error {
    fn status(&self) -> Option<u16> {
        match self {
            kube::Error::Api(s) => Some(s.code),
            _ => None,
        }
    }

    fn reason(&self) -> &str {
        match self {
            kube::Error::Api(s) => &s.reason,
            _ => "",
        }
    }

    fn is_terminating(&self) -> bool {
        let kube::Error::Api(s) = self else {
            return false;
        };
        let causes = s.details.iter().flat_map(|d| &d.causes);
        causes
            .into_iter()
            .any(|c| c.reason == "NamespaceTerminating")
    }
}
