//! The values of the limits. `docs/reference/limits.md` lists them all.

/// The largest request body, as in Kubernetes.
pub const MAX_BODY_BYTES: usize = 3 << 20;
/// The largest stored object, with its defaults and `managedFields`.
pub const MAX_OBJECT_BYTES: usize = 3 << 20;
/// The deepest stored object. serde_json reads 127 levels, and a Table in a watch event adds four.
pub const MAX_OBJECT_DEPTH: usize = 120;
/// The maximum number of JSON values in an object or a patch. A value costs far more memory than
/// its text.
pub const MAX_VALUES: usize = 250_000;
/// The longest list in an object of a built-in kind. Validation compares items with each other.
pub const MAX_LIST_ITEMS: usize = 20_000;
/// The maximum number of entries in a map of labels, annotations or the like. Selectors compare two
/// such maps.
pub const MAX_MAP_ENTRIES: usize = 10_000;
/// The maximum number of entries in a map of quantities, such as a container's limits.
pub const MAX_RESOURCES: usize = 1_000;
/// The maximum number of entries of `managedFields`.
pub const MAX_MANAGERS: usize = 1_000;
/// The longest name. Some kinds allow any, but it must fit a URL, with every byte escaped.
pub const MAX_NAME_BYTES: usize = 16 << 10;
/// The maximum number of unknown or duplicate fields that are reported, as in Kubernetes.
pub const MAX_PROBLEMS: usize = 100;
/// The longest path of a field in a warning or an error.
pub const MAX_PATH_BYTES: usize = 512;
/// The maximum number of errors that validation collects, and the most causes in a Status.
pub const MAX_CAUSES: usize = 256;
/// The maximum number of warnings in a response.
pub const MAX_WARNINGS: usize = 100;

/// Returns the size up to which a response with `json_bytes` of compact JSON is indented. A value
/// at the greatest depth would take over a hundred times its size.
pub fn max_indented_bytes(json_bytes: usize) -> usize {
    8 * json_bytes + (1 << 20)
}

/// Returns `text`, or its start and end if it is longer than `max_bytes`.
pub fn abridged(text: &str, max_bytes: usize) -> std::borrow::Cow<'_, str> {
    const GAP: &str = "...";
    if text.len() <= max_bytes {
        return text.into();
    }
    let half = max_bytes.saturating_sub(GAP.len()) / 2;
    let end = (0..=half).rfind(|at| text.is_char_boundary(*at));
    let start = (text.len() - half..=text.len()).find(|at| text.is_char_boundary(*at));
    let head = end.unwrap_or(0);
    let tail = start.unwrap_or(text.len());
    [&text[..head], GAP, &text[tail..]].concat().into()
}
