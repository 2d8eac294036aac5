//! Rewrites an application's URLs so that a browser stays within the proxy.
//!
//! Source: `k8s.io/apimachinery/pkg/util/proxy/transport.go`.

use std::ops::Range;

/// Each link grows by the proxy's path, so a page of links could grow thirtyfold.
const MAX_REWRITTEN_BYTES: usize = 16 << 20;

/// HTML elements, and those of their attributes that hold a URL.
const URL_ATTRIBUTES: [(&str, &[&str]); 25] = [
    ("a", &["href"]),
    ("applet", &["codebase"]),
    ("area", &["href"]),
    ("audio", &["src"]),
    ("base", &["href"]),
    ("blockquote", &["cite"]),
    ("body", &["background"]),
    ("button", &["formaction"]),
    ("command", &["icon"]),
    ("del", &["cite"]),
    ("embed", &["src"]),
    ("form", &["action"]),
    ("frame", &["longdesc", "src"]),
    ("head", &["profile"]),
    ("html", &["manifest"]),
    ("iframe", &["longdesc", "src"]),
    ("img", &["longdesc", "src", "usemap"]),
    ("input", &["src", "usemap", "formaction"]),
    ("ins", &["cite"]),
    ("link", &["href"]),
    ("object", &["classid", "codebase", "data", "usemap"]),
    ("q", &["cite"]),
    ("script", &["src"]),
    ("source", &["src"]),
    ("video", &["poster", "src"]),
];

/// Elements whose content is text, whatever it looks like.
const RAW_TEXT: [&str; 4] = ["script", "style", "textarea", "title"];

/// The URL space of one proxy.
pub(super) struct Links<'a> {
    /// The proxy's path, without a final slash.
    pub(super) prefix: &'a str,
    /// The application's own names, as `HOST[:PORT]`.
    pub(super) hosts: [&'a str; 2],
}

impl Links<'_> {
    /// Returns the proxy's URL for one of the application; `None` if the URL can stay as it is.
    pub(super) fn url(&self, url: &str) -> Option<String> {
        let authority = ["//", "http://", "https://"]
            .iter()
            .find_map(|start| url.strip_prefix(start));
        let path = match authority {
            Some(rest) => {
                let (host, path) = rest.split_at(rest.find(['/', '?', '#'])?);
                self.hosts.contains(&host).then_some(path)?
            }
            None => url,
        };
        if path.starts_with(self.prefix) {
            authority.map(|_| path.to_owned())
        } else {
            path.starts_with('/')
                .then(|| format!("{}{path}", self.prefix))
        }
    }

    /// Returns a page with its URL attributes rewritten and every other byte unchanged; `None` if
    /// that is too large.
    pub(super) fn html(&self, page: &[u8]) -> Option<Vec<u8>> {
        let mut out = Vec::with_capacity(page.len() + 256);
        let mut copied = 0;
        let mut scanner = Scanner { page, at: 0 };
        while let Some(tag) = scanner.start_tag() {
            let element = URL_ATTRIBUTES.iter().find(|(name, _)| is(tag, name));
            let names = element.map_or(&[][..], |(_, names)| names);
            while let Some((name, value)) = scanner.attribute() {
                if names.iter().any(|known| is(name, known))
                    && let Ok(url) = std::str::from_utf8(&page[value.clone()])
                    && let Some(url) = self.url(url)
                {
                    out.extend_from_slice(&page[copied..value.start]);
                    out.extend_from_slice(url.as_bytes());
                    copied = value.end;
                    if out.len() + page.len() - copied > MAX_REWRITTEN_BYTES {
                        return None;
                    }
                }
            }
            if let Some(name) = RAW_TEXT.iter().find(|name| is(tag, name)) {
                scanner.skip_past(&format!("</{name}"));
            }
        }
        out.extend_from_slice(&page[copied..]);
        Some(out)
    }
}

fn is(found: &[u8], name: &str) -> bool {
    found.eq_ignore_ascii_case(name.as_bytes())
}

/// Finds the start tags of a page and their attributes.
struct Scanner<'a> {
    page: &'a [u8],
    at: usize,
}

impl<'a> Scanner<'a> {
    /// Returns the name of the next start tag.
    fn start_tag(&mut self) -> Option<&'a [u8]> {
        loop {
            self.skip_past("<");
            if self.page[self.at..].starts_with(b"!--") {
                self.skip_past("-->");
            } else if self.page.get(self.at)?.is_ascii_alphabetic() {
                let name = self.take_while(|b| !b.is_ascii_whitespace() && !b"/>".contains(&b));
                return Some(&self.page[name]);
            }
        }
    }

    /// Returns the name of the tag's next attribute and the position of its value.
    fn attribute(&mut self) -> Option<(&'a [u8], Range<usize>)> {
        self.take_while(|b| b.is_ascii_whitespace() || b == b'/');
        if *self.page.get(self.at)? == b'>' {
            return None;
        }
        let name =
            &self.page[self.take_while(|b| !b.is_ascii_whitespace() && !b"=/>".contains(&b))];
        self.take_while(|b| b.is_ascii_whitespace());
        if self.page.get(self.at) != Some(&b'=') {
            return Some((name, self.at..self.at));
        }
        self.at += 1;
        self.take_while(|b| b.is_ascii_whitespace());
        let Some(&quote @ (b'"' | b'\'')) = self.page.get(self.at) else {
            return Some((
                name,
                self.take_while(|b| !b.is_ascii_whitespace() && b != b'>'),
            ));
        };
        self.at += 1;
        let value = self.take_while(|b| b != quote);
        self.at = self.page.len().min(self.at + 1);
        Some((name, value))
    }

    fn take_while(&mut self, fits: impl Fn(u8) -> bool) -> Range<usize> {
        let start = self.at;
        self.at += self.page[start..].iter().take_while(|b| fits(**b)).count();
        start..self.at
    }

    fn skip_past(&mut self, end: &str) {
        let found = self.page[self.at..]
            .windows(end.len())
            .position(|w| is(w, end));
        self.at = found.map_or(self.page.len(), |at| self.at + at + end.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LINKS: Links<'_> = Links {
        prefix: "/p/proxy",
        hosts: ["api:6443", "10.0.0.1:80"],
    };

    #[test]
    fn only_absolute_urls_of_the_application_are_rewritten() {
        for (url, wanted) in [
            ("/a/?b=%20", Some("/p/proxy/a/?b=%20")),
            ("http://10.0.0.1:80/a", Some("/p/proxy/a")),
            ("//api:6443/p/proxy/a", Some("/p/proxy/a")),
            ("/p/proxy/a", None),
            ("a/b", None),
            ("https://example.com/a", None),
            ("//example.com", None),
            ("", None),
        ] {
            assert_eq!(LINKS.url(url).as_deref(), wanted, "{url}");
        }
    }

    #[test]
    fn url_attributes_are_rewritten_outside_comments_and_scripts() {
        let page = |p: &str| {
            format!(
                "<A title='/t>' HREF = \"{p}/a\">x</a><img hidden src={p}/b><!-- <a href=/c> -->\
                 <script src='{p}/d'>'<a href=/e>'</SCRIPT><p href=/f> 1 < 2 <a href=\"{p}/cut"
            )
        };
        let rewritten = LINKS.html(page("").as_bytes()).unwrap();
        assert_eq!(String::from_utf8(rewritten).unwrap(), page("/p/proxy"));
    }

    #[test]
    fn page_that_grows_too_large_is_not_rewritten() {
        let prefix = "/p".repeat(5000);
        let links = Links {
            prefix: &prefix,
            ..LINKS
        };
        assert!(links.html("<a href=/>".repeat(2000).as_bytes()).is_none());
    }

    proptest::proptest! {
        #[test]
        fn page_without_absolute_urls_is_unchanged(page in "(<a|<!--|-->|<script| href|[<>=\"' x])*") {
            assert_eq!(LINKS.html(page.as_bytes()).unwrap(), page.as_bytes());
        }
    }
}
