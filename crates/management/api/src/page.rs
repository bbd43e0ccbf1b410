//! Pages of long lists. A page is cut by name, so an item that exists all the time is on exactly one page.

use crate::failure::Failure;

/// The first `limit` items whose names come after `after`, in the order of their names. Without both, all items as they are.
///
/// # Errors
/// The limit is zero.
pub fn page<T>(
    mut items: Vec<T>,
    name: impl Fn(&T) -> String,
    after: Option<&str>,
    limit: Option<usize>,
) -> Result<Vec<T>, Failure> {
    if limit == Some(0) {
        return Err(Failure::usage("the limit of a page must be at least 1"));
    }
    if after.is_some() || limit.is_some() {
        items.retain(|item| after.is_none_or(|after| name(item).as_str() > after));
        items.sort_by_cached_key(&name);
        items.truncate(limit.unwrap_or(usize::MAX));
    }
    Ok(items)
}
