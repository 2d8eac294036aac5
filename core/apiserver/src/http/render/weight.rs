//! Estimates of the work of encoding, in bytes of JSON that would take as long to parse and write.

use super::gzip;
use crate::{
    extend::Outcome,
    registry::{Call, Reply},
    response::{Format, Media, Shape},
    storage::Object,
};
use std::sync::Arc;

/// The weight up to which a reply is encoded without a job, whatever its user has caused before.
pub(crate) const NEGLIGIBLE_BYTES: usize = 4 << 10;
/// The factor by which protobuf and gzip, which need no tree, are faster.
const STREAMING_SPEEDUP: usize = 8;

/// Returns the weight of a reply. The events of a watch are weighed one by one.
pub(crate) fn of_reply(call: &Call, format: Format, reply: &Reply) -> usize {
    match reply {
        Reply::Stored(_, object) => of_object(call, format, object),
        Reply::List(list) => of_list(call, format, &list.objects),
        _ if is_copied(call, format) => 0,
        Reply::Outcome(Outcome::Object(_, tree)) => of_text(call, format, tree.bytes().len()),
        Reply::Outcome(Outcome::List(trees)) => {
            let bytes = trees.iter().map(|tree| tree.bytes().len()).sum();
            of_text(call, format, bytes)
        }
        _ => 0,
    }
}

pub(super) fn of_object(call: &Call, format: Format, object: &Object) -> usize {
    if call.needs_conversion(object) {
        return object.stored().len();
    }
    of_text(call, format, object.stored().len())
}

/// Returns the weight of a list, without its conversion.
pub(super) fn of_list(call: &Call, format: Format, objects: &[Arc<Object>]) -> usize {
    if is_copied(call, format) {
        return 0;
    }
    let sizes = objects.iter().map(|object| object.stored().len());
    if needs_tree(format) {
        return sizes.sum();
    }
    // Other tasks run between the chunks, and only a large object makes a large chunk.
    sizes.max().unwrap_or(0) / STREAMING_SPEEDUP
}

fn of_text(call: &Call, format: Format, bytes: usize) -> usize {
    if needs_tree(format) {
        bytes
    } else if is_copied(call, format) {
        0
    } else {
        bytes / STREAMING_SPEEDUP
    }
}

fn needs_tree(format: Format) -> bool {
    match (format.media, format.shape) {
        (Media::Json, Shape::Whole | Shape::Metadata) => format.pretty,
        (Media::Protobuf, Shape::Whole) => false,
        _ => true,
    }
}

/// Returns whether the stored text is sent as it is.
pub(super) fn is_copied(call: &Call, format: Format) -> bool {
    let request = &call.request;
    format.is_plain() && (request.info.verb == "watch" || !gzip::is_accepted(&request.headers))
}
