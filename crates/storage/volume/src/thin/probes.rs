//! What the tests and the simulation need of the inside. No program has it.

use super::ThinPool;
pub use super::signals::Rule;

impl<D> ThinPool<D> {
    /// Makes this pool ignore a rule of order from now on. Only the first call counts.
    pub fn break_rule(&self, rule: Rule) {
        self.signals.broken.get_or_init(|| rule);
    }
}

#[cfg(test)]
impl<D: block::BlockDevice> super::Thin<D> {
    /// The address of a page of its map, if that page is built.
    pub(crate) fn page_address(&self, page: u32) -> Option<usize> {
        self.with_view(|view| Some(std::sync::Arc::as_ptr(&view.head.flat.full(page)?) as usize))
    }
}
