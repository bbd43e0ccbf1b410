//! The top-level modules of a crate form no cycle, so that a reader can learn them from the bottom up.

use std::collections::BTreeSet;

use super::source::Source;
use super::{Graph, assert_none, folder_with, products, reachable, shown};

/// The groups of modules in which each uses all the others, directly or indirectly.
fn cycles(source: &Source) -> BTreeSet<Vec<String>> {
    let mut graph = Graph::new();
    for (from, to) in source.uses().into_keys() {
        graph.entry(from.into()).or_default().insert(to.into());
    }
    let cycle_of = |module: &String| -> Vec<String> {
        let used = reachable(&graph, module).into_iter();
        let both_ways = used.filter(|other| reachable(&graph, other).contains(&**module));
        both_ways.map(str::to_owned).collect()
    };
    let all = graph.keys().map(cycle_of);
    all.filter(|cycle| !cycle.is_empty()).collect()
}

fn faults(name: &str, source: &Source) -> Vec<String> {
    let mut faults = Vec::new();
    for cycle in cycles(source) {
        let mut fault = format!(
            "{name}: the modules {cycle:?} form a cycle. Move what they share into a module below them, or move the code \
             that reaches upward into the upper module."
        );
        for ((from, to), (path, file)) in source.uses() {
            if [from, to]
                .iter()
                .all(|end| cycle.iter().any(|it| it == end))
            {
                fault += &format!("\n    {from} -> {to}: {path} in {}", shown(file));
            }
        }
        faults.push(fault);
    }
    faults
}

#[test]
fn modules_form_no_cycles() {
    let products = products();
    let each = products.iter().flat_map(|product| {
        let source = Source::read(&product.folder.join("src"));
        faults(&product.name, &source)
    });
    assert_none(&each.collect::<Vec<_>>());
}

/// A crate in which `a` uses `b`, `b` uses `c`, and `c::inner` has this code.
fn example(code: &str) -> Source {
    let root = "mod a; mod b; mod c; pub use a::{A, A as Renamed}; pub use other::Foreign;";
    let src = folder_with(&[
        ("lib.rs", root),
        ("a.rs", "use crate::b::B; #[macro_export] macro_rules! m {}"),
        ("b/mod.rs", "use super::c::C;"),
        ("c.rs", "mod inner;"),
        ("c/inner.rs", code),
    ]);
    Source::read(src.path())
}

#[test]
fn a_cycle_is_found_however_it_is_written() {
    for code in [
        "use crate::a::A;",
        "use crate::{a::{self}, c};",
        "use crate::A;",
        "use crate::Renamed as Again;",
        "use crate::*;",
        "use super::super::a::A;",
        "mod deeper { use super::super::super::A; }",
        "fn f() -> Vec<crate::a::A> {}",
        "fn f() { vec![S { field: crate::A::new() }]; }",
        "fn f() { crate::m!(); }",
        "#[cfg(not(test))] use crate::A;",
    ] {
        let found = Vec::from_iter(cycles(&example(code)));
        assert_eq!(found, [["a", "b", "c"]], "{code}");
    }
}

#[test]
fn a_tree_passes() {
    for code in [
        "",
        "use crate::{Foreign, c::C};",
        "use super::a;",
        "/// See [`crate::A`].\npub(crate) const TEXT: &str = \"crate::A\";",
        "#[cfg(test)] mod tests { use crate::A; }",
        "impl C { #[cfg(test)] fn f(a: crate::A) {} }",
    ] {
        assert_none(&faults("example", &example(code)));
    }
}

#[test]
fn a_fault_names_the_paths_of_the_cycle() {
    let faults = faults("example", &example("use crate::b::B;"));
    assert_eq!(faults.len(), 1, "{faults:?}");
    assert!(faults[0].contains("c -> b: b::B in "), "{faults:?}");
    assert!(!faults[0].contains("a -> b"), "{faults:?}");
}
