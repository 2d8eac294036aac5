//! The choice of a request's route. No two routes overlap, so their order does not matter.

use super::public::Public;
use crate::route::{Route, parameter_in};
use percent_encoding::percent_decode_str;
use std::{collections::BTreeMap, fmt};

const METHODS: [&str; 5] = ["GET", "POST", "PUT", "PATCH", "DELETE"];

pub(super) struct Router<W> {
    routes: Vec<Route<W>>,
}

/// A route, or a kind of objects, that a program cannot have.
#[derive(Debug)]
pub(crate) enum BadRoute {
    Malformed(String),
    Overlapping(String, String),
    Plural(&'static str),
}

pub(super) enum Lookup<'a, W> {
    /// The route, and the parameters of its path.
    Found(&'a Route<W>, BTreeMap<String, String>),
    /// The methods that the path has instead.
    OtherMethods(Vec<&'a str>),
    Unknown,
}

impl<W> Router<W> {
    pub(super) fn new(routes: Vec<Route<W>>) -> Result<Self, BadRoute> {
        for (position, route) in routes.iter().enumerate() {
            if !is_well_formed(route) {
                return Err(BadRoute::Malformed(route.pattern.clone()));
            }
            let mut earlier = routes[..position].iter();
            if let Some(other) = earlier.find(|other| overlap(route, other)) {
                return Err(BadRoute::Overlapping(
                    other.pattern.clone(),
                    route.pattern.clone(),
                ));
            }
        }
        Ok(Self { routes })
    }

    pub(super) fn routes(&self) -> &[Route<W>] {
        &self.routes
    }

    pub(super) fn find(&self, method: &str, path: &str) -> Lookup<'_, W> {
        let mut others = vec![];
        for route in &self.routes {
            let (own_method, pattern) = route.parts();
            if !agree(pattern, path, |own, given| {
                own == given || is_filled(own, given)
            }) {
                continue;
            }
            if own_method == method {
                return Lookup::Found(route, parameters(pattern, path));
            }
            others.push(own_method);
        }
        if others.is_empty() {
            return Lookup::Unknown;
        }
        Lookup::OtherMethods(others)
    }
}

fn is_well_formed<W>(route: &Route<W>) -> bool {
    let is_word = |text: &str| {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
        !text.is_empty() && text.chars().all(is_plain)
    };
    let (method, path) = route.parts();
    let is_segment = |segment| is_word(parameter_in(segment).unwrap_or(segment));
    let segments = path.strip_prefix('/').map(|path| path.split('/'));
    let is_free = Public::at(path).is_none();
    is_free && METHODS.contains(&method) && segments.is_some_and(|mut all| all.all(is_segment))
}

pub(super) fn overlap<W>(a: &Route<W>, b: &Route<W>) -> bool {
    let (a_method, a_path) = a.parts();
    let (b_method, b_path) = b.parts();
    let can_match = |a: &str, b: &str| a == b || is_filled(a, b) || is_filled(b, a);
    a.id == b.id || (a_method == b_method && agree(a_path, b_path, can_match))
}

/// Returns whether two paths have as many segments, and `test` holds for each pair.
fn agree(a: &str, b: &str, test: impl Fn(&str, &str) -> bool) -> bool {
    let mut others = b.split('/');
    let mut segments = a.split('/');
    segments.all(|own| others.next().is_some_and(|other| test(own, other)))
        && others.next().is_none()
}

fn is_filled(segment: &str, value: &str) -> bool {
    parameter_in(segment).is_some() && !value.is_empty()
}

fn parameters(pattern: &str, path: &str) -> BTreeMap<String, String> {
    let pairs = pattern.split('/').zip(path.split('/'));
    let named = pairs.filter_map(|(segment, value)| {
        let value = percent_decode_str(value).decode_utf8_lossy();
        Some((parameter_in(segment)?.to_owned(), value.into_owned()))
    });
    named.collect()
}

impl fmt::Display for BadRoute {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed(pattern) => write!(
                f,
                "the route {pattern:?} is malformed or reserved; expected a method and a path of words, as in \
                 \"POST /v1/works/{{name}}/pause\""
            ),
            Self::Plural(plural) => write!(
                f,
                "objects cannot be called {plural:?}; expected lowercase letters, digits and inner \
                 hyphens"
            ),
            Self::Overlapping(first, second) => write!(
                f,
                "the routes {first:?} and {second:?} have a request or the name of their operation \
                 in common; rename the second"
            ),
        }
    }
}

impl std::error::Error for BadRoute {}
