//! Content negotiation by the Accept header.
//!
//! Source: `k8s.io/apiserver/pkg/endpoints/handlers/negotiation/negotiate.go`.

use http::{HeaderMap, HeaderName};
use luthier_object::status::{Result, Status};

/// The negotiated format of a response.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub struct Format {
    /// The encoding of the body.
    pub media: Media,
    /// The representation of the objects.
    pub shape: Shape,
    /// Whether the output is indented.
    pub pretty: bool,
}

/// The media type of a response.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Media {
    /// `application/json`
    #[default]
    Json,
    /// `application/yaml`
    Yaml,
    /// `application/vnd.kubernetes.protobuf`
    Protobuf,
}

/// The representation of the objects in a response.
#[derive(Copy, Clone, Debug, Default, PartialEq, Eq)]
pub enum Shape {
    /// The whole object.
    #[default]
    Whole,
    /// `PartialObjectMetadata`
    Metadata,
    /// `Table`
    Table,
}

impl Media {
    /// Returns the value of Content-Type.
    pub fn name(self) -> &'static str {
        match self {
            Self::Json => "application/json",
            Self::Yaml => "application/yaml",
            Self::Protobuf => "application/vnd.kubernetes.protobuf",
        }
    }
}

/// One alternative of an Accept header.
pub(crate) struct Choice<'a> {
    /// The media type, such as `application/json`.
    pub media: &'a str,
    quality: u16,
    parameters: Vec<(&'a str, &'a str)>,
}

impl Choice<'_> {
    /// Returns the value of a parameter, empty if it is not there.
    pub(crate) fn get(&self, name: &str) -> &str {
        let found = self.parameters.iter().find(|(k, _)| *k == name);
        found.map_or("", |(_, v)| v)
    }
}

/// Returns the items of a comma-separated header.
pub(crate) fn header_items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter();
    let items = lines
        .filter_map(|line| line.to_str().ok())
        .flat_map(|line| line.split(','));
    items.map(str::trim).filter(|item| !item.is_empty())
}

/// Returns the alternatives, best first: by quality, then those with fewer wildcards.
pub(crate) fn choices(accept: &str) -> Vec<Choice<'_>> {
    let mut all: Vec<Choice<'_>> = accept
        .split(',')
        .map(|clause| {
            let mut parts = clause.split(';').map(str::trim);
            let media = parts.next().unwrap_or("");
            let parameters: Vec<_> = parts
                .map(|p| p.split_once('=').unwrap_or((p, "")))
                .collect();
            let quality = parameters.iter().find(|(k, _)| *k == "q");
            let quality = quality.map(|(_, v)| v.parse::<f32>().unwrap_or(0.0));
            Choice {
                media,
                quality: (quality.unwrap_or(1.0).clamp(0.0, 1.0) * 1000.0) as u16,
                parameters,
            }
        })
        .filter(|c| !c.media.is_empty())
        .collect();
    all.sort_by_key(|c| (std::cmp::Reverse(c.quality), c.media.matches('*').count()));
    all
}

/// The media types of the built-in paths.
pub(crate) const ROUTED: &[&str] = &[
    "application/json",
    "application/yaml",
    "application/vnd.kubernetes.protobuf",
];

/// Fails with 406 unless the client names one of the `produced` types, or `*/*`. Kubernetes checks
/// this for its built-in paths before it negotiates.
pub(crate) fn check_routable(accept: Option<&str>, produced: &[&str]) -> Result<()> {
    let mut named = accept
        .unwrap_or("")
        .split(',')
        .map(|clause| clause.split(';').next().unwrap_or("").trim());
    if accept.is_none_or(|accept| accept.trim().is_empty())
        || named.any(|media| media == "*/*" || produced.contains(&media))
    {
        return Ok(());
    }
    let message = format!(
        "406: Not Acceptable\n\nAvailable representations: {}",
        produced.join(", ")
    );
    Err(Status::new(406, "NotAcceptable", message).with_empty_details())
}

/// The formats that an endpoint supports besides plain JSON.
#[derive(Copy, Clone, Debug)]
pub(crate) struct Offer {
    /// Whole objects in protobuf. Metadata has a protobuf form for every kind; a Table never has
    /// one.
    pub(crate) protobuf: bool,
    /// YAML, which has no framing for a watch.
    pub(crate) yaml: bool,
    /// A Table.
    pub(crate) table: bool,
    /// PartialObjectMetadata.
    pub(crate) metadata: bool,
}

impl Offer {
    /// The formats of a Status or a discovery document.
    pub(crate) const DOCUMENT: Self = Self {
        protobuf: true,
        yaml: true,
        table: false,
        metadata: false,
    };

    fn has(self, media: Media, shape: Shape) -> bool {
        match (media, shape) {
            (Media::Yaml, _) if !self.yaml => false,
            (Media::Protobuf, Shape::Whole) => self.protobuf,
            (Media::Protobuf, Shape::Table) => false,
            (_, Shape::Table) => self.table,
            (_, Shape::Metadata) => self.metadata,
            _ => true,
        }
    }
}

impl Format {
    /// Chooses the client's most preferred format, regardless of the resource.
    ///
    /// # Errors
    /// 406 if no acceptable format is supported.
    pub fn negotiate(accept: Option<&str>, pretty: bool) -> Result<Self> {
        check_routable(accept, ROUTED)?;
        Self::first(accept, pretty, |_, _| true)
    }

    /// Chooses the client's most preferred form among those of `offer`.
    pub(crate) fn choose(accept: Option<&str>, pretty: bool, offer: Offer) -> Result<Self> {
        Self::first(accept, pretty, |media, shape| offer.has(media, shape))
    }

    fn first(
        accept: Option<&str>,
        pretty: bool,
        offered: impl Fn(Media, Shape) -> bool,
    ) -> Result<Self> {
        let accept = accept.map(str::trim).filter(|accept| {
            !matches!(
                *accept,
                "" | "*/*" | "application/json" | "application/json, */*"
            )
        });
        let Some(accept) = accept else {
            return Ok(Self {
                pretty,
                ..Self::default()
            });
        };
        for choice in choices(accept) {
            let media = match choice.media {
                "application/json" | "application/*" | "*/*" | "*" => Media::Json,
                "application/yaml" => Media::Yaml,
                "application/vnd.kubernetes.protobuf" => Media::Protobuf,
                _ => continue,
            };
            let (group, version) = (choice.get("g"), choice.get("v"));
            let versioned = group == "meta.k8s.io" && matches!(version, "v1" | "v1beta1");
            let shape = match choice.get("as") {
                "" if group.is_empty() && version.is_empty() => Shape::Whole,
                "Table" if versioned => Shape::Table,
                "PartialObjectMetadata" | "PartialObjectMetadataList" if versioned => {
                    Shape::Metadata
                }
                _ => continue,
            };
            let can_stream = matches!(
                (choice.get("stream"), media),
                ("", _) | ("watch", Media::Json | Media::Protobuf)
            );
            if !can_stream || !offered(media, shape) {
                continue;
            }
            return Ok(Self {
                media,
                shape,
                pretty: pretty || choice.get("pretty") == "1",
            });
        }

        let all = [Media::Json, Media::Yaml, Media::Protobuf].into_iter();
        let media = all.filter(|media| offered(*media, Shape::Whole));
        let media = media.map(Media::name).collect::<Vec<_>>().join(", ");
        let message = format!("only the following media types are accepted: {media}");
        Err(Status::new(406, "NotAcceptable", message))
    }

    /// Returns whether stored bytes can be sent as they are.
    pub fn is_plain(self) -> bool {
        self == Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn negotiation_picks_the_most_preferred_supported_format() {
        let of = |a| Format::negotiate(Some(a), false).map(|f| (f.media, f.shape));
        let table = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json";
        assert_eq!(of(table).unwrap(), (Media::Json, Shape::Table));
        assert_eq!(
            of("text/html, application/json;q=0.5").unwrap(),
            (Media::Json, Shape::Whole)
        );
        assert_eq!(
            of("application/json;q=0.5,application/yaml").unwrap().0,
            Media::Yaml
        );
        assert_eq!(
            of("application/json;as=Table;v=v2;g=meta.k8s.io")
                .unwrap_err()
                .code,
            406
        );
        assert_eq!(of("*/*, application/yaml").unwrap().0, Media::Yaml);
        assert!(of("text/html").unwrap_err().details.is_some());
    }
}
