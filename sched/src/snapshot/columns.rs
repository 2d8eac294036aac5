//! Custom per-node columns.

use std::{any::Any, fmt, marker::PhantomData, sync::Arc};

/// The key of a column added with [`Snapshot::add_column`](crate::Snapshot::add_column).
pub struct ColumnKey<T>(usize, PhantomData<fn() -> T>);

impl<T> ColumnKey<T> {
    pub(super) fn new(index: usize) -> Self {
        Self(index, PhantomData)
    }
    pub(super) fn index(self) -> usize {
        self.0
    }
}

impl<T> Clone for ColumnKey<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for ColumnKey<T> {}

impl<T> fmt::Debug for ColumnKey<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ColumnKey({})", self.0)
    }
}

/// A type-erased `Vec<T>`. Its [`ColumnKey`] carries the element type.
pub(super) trait Column: Any + fmt::Debug + Send + Sync {
    fn fork(&self) -> Arc<dyn Column>;
    fn grow(&mut self);
    fn reset(&mut self, index: usize);
}

impl<T: Clone + Default + fmt::Debug + Send + Sync + 'static> Column for Vec<T> {
    fn fork(&self) -> Arc<dyn Column> {
        Arc::new(self.clone())
    }
    fn grow(&mut self) {
        self.push(T::default());
    }
    fn reset(&mut self, index: usize) {
        self[index] = T::default();
    }
}

/// Returns the column mutably, copying it first if a fork shares it.
pub(super) fn make_mut(column: &mut Arc<dyn Column>) -> &mut dyn Column {
    if Arc::get_mut(column).is_none() {
        *column = column.fork();
    }
    Arc::get_mut(column).expect("a newly copied column is not shared")
}

pub(super) fn read<T: 'static>(column: &dyn Column) -> &[T] {
    let column: &dyn Any = column;
    column
        .downcast_ref::<Vec<T>>()
        .expect("the key carries the type of its column")
}

pub(super) fn write<T: 'static>(column: &mut dyn Column) -> &mut [T] {
    let column: &mut dyn Any = column;
    column
        .downcast_mut::<Vec<T>>()
        .expect("the key carries the type of its column")
}
