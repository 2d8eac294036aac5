//! Former functions that find the behaviour of a kind without a server.

use crate::{
    builtin::{
        self,
        core::{ServiceRanges, Settings},
    },
    custom,
    extend::{Catalog, Extensions, Resource},
    tables::Printer,
};
use jiff::Timestamp;
use luthier_object::{
    kinds::{Kind, Table},
    tree::Tree,
};
use std::sync::{Arc, LazyLock};

/// Returns the `columnDefinitions` of a kind's Table, as JSON.
#[deprecated(since = "0.1.0", note = "request a Table from the server")]
#[doc(hidden)]
pub fn table_columns(kind: &Kind) -> Arc<[u8]> {
    printer(kind).columns()
}

/// Returns the cells of an object's row, as a JSON array.
#[deprecated(since = "0.1.0", note = "request a Table from the server")]
#[doc(hidden)]
pub fn table_cells(kind: &Kind, object: &Tree, now: Timestamp) -> Vec<u8> {
    printer(kind).cells(object, now)
}

/// Returns a built-in kind as a server with the default settings serves it.
pub(crate) fn builtin_resource(kind: &Kind) -> Option<Arc<Resource>> {
    static CATALOG: LazyLock<Arc<Catalog>> = LazyLock::new(|| {
        let mut extensions = Extensions {
            enabled: Table::builtin().with_pod_groups(),
            ..Extensions::default()
        };
        let settings = Settings {
            ranges: ServiceRanges::default(),
            secondary_range: None,
            dns: Vec::new(),
            loopback: Default::default(),
        };
        builtin::install(&mut extensions, &settings);
        extensions.catalog
    });
    CATALOG.get(&kind.group, &kind.version, &kind.plural)
}

fn printer(kind: &Kind) -> Printer {
    if !kind.custom && kind.kind == "Scale" {
        return Printer::scale();
    }
    let builtin = || builtin_resource(kind).map(|resource| resource.printer.clone());
    custom::printer_of(kind)
        .or_else(builtin)
        .unwrap_or_default()
}
