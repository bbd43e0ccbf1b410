//! What the tests need of the inside.

use std::sync::Arc;

use block::BlockDevice;

pub(crate) use super::signals::Rule;
use super::{Thin, ThinPool};

impl<D> ThinPool<D> {
    pub(crate) fn break_rule(&self, rule: Option<Rule>) {
        *self.signals.broken.lock() = rule;
    }
}

impl<D: BlockDevice> Thin<D> {
    /// The address of a page of its map, if that page is built.
    pub(crate) fn page_address(&self, page: u32) -> Option<usize> {
        self.with_view(|view| Some(Arc::as_ptr(&view.head.flat.full(page)?) as usize))
    }
}
