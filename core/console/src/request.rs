//! The parts of a browser's request: parameters, cookies and origin.

use crate::{
    budget::Charge,
    error::{Error, Result},
};
use bytes::Bytes;
use http::{header, request::Parts};
use http_body_util::{BodyExt, combinators::UnsyncBoxBody};
use luthier_env::Env;
use std::{collections::BTreeMap, time::Duration};

const FORM_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_FIELDS: usize = 64;

pub(crate) type Incoming = UnsyncBoxBody<Bytes, tower::BoxError>;

/// The parameters of a query or a form. An absent parameter reads as empty.
#[derive(Clone, Default)]
pub(crate) struct Params(BTreeMap<String, String>);

impl Params {
    pub(crate) fn parse(text: &[u8]) -> Result<Self> {
        let mut fields = form_urlencoded::parse(text).into_owned();
        let params = Self(fields.by_ref().take(MAX_FIELDS).collect());
        if fields.next().is_some() {
            return Err(Error::new(
                413,
                format!("the form or query exceeds {MAX_FIELDS} fields"),
            ));
        }
        Ok(params)
    }

    /// Returns the size of the names and values.
    pub(crate) fn bytes(&self) -> usize {
        self.0
            .iter()
            .map(|(name, value)| name.len() + value.len())
            .sum()
    }

    pub(crate) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        !self.get(name).is_empty()
    }

    pub(crate) fn with(&self, name: &str, value: impl Into<String>) -> Self {
        let mut changed = self.clone();
        changed.0.insert(name.into(), value.into());
        changed
    }

    /// Appends the parameters to `path`.
    pub(crate) fn url(&self, path: &str) -> String {
        url(
            path,
            &Vec::from_iter(self.0.iter().map(|(k, v)| (&**k, &**v))),
        )
    }
}

/// Reads the body of a form, and adds it to `charge` as it arrives.
pub(crate) async fn read_form(
    env: &Env,
    mut body: Incoming,
    max_bytes: usize,
    charge: Charge,
) -> Result<Bytes> {
    let read = async move {
        let mut all = Vec::new();
        while let Some(frame) = body.frame().await {
            let frame =
                frame.map_err(|error| Error::invalid(format!("cannot read the form: {error}")))?;
            let data = frame.into_data().unwrap_or_default();
            if all.len() + data.len() > max_bytes {
                return Err(Error::new(
                    413,
                    format!("the form exceeds {max_bytes} bytes"),
                ));
            }
            charge.add(data.len())?;
            all.extend_from_slice(&data);
        }
        Ok(charge.attach(all))
    };
    let form = env.timeout(FORM_TIMEOUT, Box::pin(read)).await;
    form.map_err(|_| Error::new(408, "the form did not arrive in time"))?
}

/// Appends the parameters that are not empty to `base`, which may have a query already.
pub(crate) fn url(base: &str, params: &[(&str, &str)]) -> String {
    let mut url = base.to_owned();
    for (name, value) in params.iter().filter(|(_, value)| !value.is_empty()) {
        url.push(if url.contains('?') { '&' } else { '?' });
        url += &format!("{}={}", encode(name), encode(value));
    }
    url
}

/// Percent-encodes a path segment or a parameter.
pub(crate) fn encode(text: &str) -> String {
    String::from_iter(form_urlencoded::byte_serialize(text.as_bytes())).replace('+', "%20")
}

/// Decodes a path segment.
pub(crate) fn decode(segment: &str) -> String {
    let pair = format!("={}", segment.replace('+', "%2B").replace('&', "%26"));
    form_urlencoded::parse(pair.as_bytes())
        .map(|(_, value)| value)
        .collect()
}

/// Rejects a name that would change the meaning of an API path.
pub(crate) fn check_name(name: &str) -> Result {
    if matches!(name, "." | "..") || name.contains(['/', '%']) {
        return Err(Error::invalid(format!("{name:?} is not a valid name")));
    }
    Ok(())
}

pub(crate) fn header_text<'a>(request: &'a Parts, name: &str) -> Option<&'a str> {
    Some(request.headers.get(name)?.to_str().unwrap_or_default())
}

/// Returns the host and port that the client addressed.
pub(crate) fn host(request: &Parts) -> &str {
    let authority = request.uri.authority().map(http::uri::Authority::as_str);
    authority
        .or(header_text(request, "host"))
        .unwrap_or_default()
}

pub(crate) fn cookie<'a>(request: &'a Parts, name: &str) -> Option<&'a str> {
    let lines = request.headers.get_all(header::COOKIE).iter();
    let lines = lines.filter_map(|line| str::from_utf8(line.as_bytes()).ok());
    let mut pairs = lines.flat_map(|line| line.split(';'));
    pairs.find_map(|pair| pair.trim().strip_prefix(name)?.strip_prefix('='))
}

/// Rejects a request that a browser sent for another origin. Other clients send neither header.
pub(crate) fn check_origin(request: &Parts) -> Result {
    let site = header_text(request, "sec-fetch-site");
    let is_own = match (site, header_text(request, "origin")) {
        (Some(site), _) => matches!(site, "same-origin" | "none"),
        (None, Some(origin)) => origin
            .split_once("://")
            .is_some_and(|o| o.1 == host(request)),
        (None, None) => true,
    };
    if is_own {
        Ok(())
    } else {
        Err(Error::new(403, "the request comes from another site"))
    }
}
