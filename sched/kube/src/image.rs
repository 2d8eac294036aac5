//! Image names.
//!
//! Source: `normalizedImageName` in
//! `pkg/scheduler/framework/plugins/imagelocality/image_locality.go`.

use std::sync::Arc;

/// Adds `:latest` to an image name without a tag, because nodes report images with tags.
pub(crate) fn tagged(image: &str) -> Arc<str> {
    let name = image.rsplit('/').next().unwrap_or(image);
    if name.contains(':') {
        image.into()
    } else {
        format!("{image}:latest").into()
    }
}
