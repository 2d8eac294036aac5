//! The JSON pages that an embedder adds to the kubelet API.

use futures::future::BoxFuture;
use std::{collections::BTreeMap, io, sync::Arc};

type Render = Arc<dyn Fn() -> BoxFuture<'static, io::Result<String>> + Send + Sync>;

/// The function that renders each page, by the page's name.
pub(crate) type Pages = BTreeMap<&'static str, Render>;
