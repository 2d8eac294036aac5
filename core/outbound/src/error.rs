/// A proxy that is unusable, or a redirect that is not followed. No message has a password or a
/// query.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The URL of a proxy is invalid. The field names the setting.
    #[error("{0} is invalid: expected [http|https|socks5://][USER:PASSWORD@]HOST[:PORT]")]
    InvalidProxy(&'static str),
    /// The `Location` of a redirect is not an HTTP or HTTPS URL without a user.
    #[error("failed to parse the Location header of a redirect")]
    InvalidLocation,
    /// A redirect leads from HTTPS to this plain HTTP host.
    #[error("refusing a redirect from HTTPS to http://{0}")]
    Downgrade(String),
    /// The tenth response was a redirect too.
    #[error("stopped after 10 redirects")]
    TooManyRedirects,
}
