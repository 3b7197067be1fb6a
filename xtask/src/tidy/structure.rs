//! Checks module structure: sibling modules have no import cycles, the relay's layers import only downwards, and in the
//! published crates a type's inherent methods are in one file.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::Finding;
use super::outline::{Outline, Path};

/// The crates that are checked only for import cycles.
const UNPUBLISHED: [&str; 4] = ["crates/outbox-testkit", "tests/fixtures", "tests/services", "xtask"];

/// The modules of `outbox-relay`, from the top layer down, as in `ARCHITECTURE.md`.
const LAYERS: [&[&str]; 5] = [
    &["main", "cli"],
    &["http", "admin"],
    &["url", "traces"],
    &["service", "outboxes", "pg_relay", "source", "metrics", "problems"],
    &["publishers", "engine", "telemetry", "config", "observer", "wakeup", "command_line"],
];

/// For each module, the siblings that it or its descendants import, each with a file that does so.
type Graph<'a> = BTreeMap<Path<'a>, BTreeMap<Path<'a>, &'a str>>;

struct File<'a> {
    path: &'a str,
    module: Path<'a>,
    outline: Outline<'a>,
}

/// Checks non-test files, given as path and text.
pub(super) fn check<'a>(files: impl Iterator<Item = (&'a str, &'a str)>, findings: &mut Vec<Finding>) {
    let mut crates: BTreeMap<&str, Vec<File<'_>>> = BTreeMap::new();
    for (path, text) in files {
        if let Some((package, module)) = locate(path) {
            crates.entry(package).or_default().push(File { path, outline: Outline::new(&module, text), module });
        }
    }
    for (package, files) in &crates {
        let graph = check_crate(files, !UNPUBLISHED.contains(package), findings);
        if *package == "crates/outbox-relay" {
            check_layers(files, &graph, findings);
        }
    }
}

/// Returns the crate directory and module path of a source file in `crates` or `xtask`.
fn locate(path: &str) -> Option<(&str, Path<'_>)> {
    let (package, file) = path.strip_suffix(".rs")?.split_once("/src/")?;
    let root = match package {
        "xtask" => "main",
        _ if package.starts_with("crates/") || UNPUBLISHED.contains(&package) => "lib",
        _ => return None,
    };
    Some((package, file.split('/').filter(|part| *part != root && *part != "mod").collect()))
}

fn check_layers(files: &[File<'_>], graph: &Graph<'_>, findings: &mut Vec<Finding>) {
    let layer = |name: &str| LAYERS.iter().position(|layer| layer.contains(&name));
    for File { path, module, .. } in files {
        let [name] = module[..] else { continue };
        let Some(own) = layer(name) else {
            findings.push(Finding::new(
                *path,
                format!("`{name}` is in no layer"),
                "add it to `LAYERS` and ARCHITECTURE.md",
            ));
            continue;
        };
        for (target, file) in graph.get(module).into_iter().flatten() {
            if layer(target[0]).is_some_and(|other| other < own) {
                let problem = format!("`{name}` imports `{}` from a higher layer", target[0]);
                findings.push(Finding::new(*file, problem, "move the item down, or pass it in from above"));
            }
        }
    }
}

fn check_crate<'a>(files: &[File<'a>], is_published: bool, findings: &mut Vec<Finding>) -> Graph<'a> {
    let is_module = |path: &Path<'_>| files.iter().any(|file| file.module == *path);
    // Ignore imports whose name is also a module's name. A re-exported function may share its module's name, and paths
    // through the module must not resolve to that function.
    let imports = files.iter().flat_map(|file| file.outline.imports.clone()).filter(|(name, _)| !is_module(name));
    let imports: BTreeMap<_, _> = imports.collect();
    let (mut graph, mut impls) = (Graph::new(), BTreeMap::new());
    for File { path, module, outline } in files {
        for target in outline.references.iter().flat_map(|reference| aliases(&imports, reference)) {
            if let Some(at) = module.iter().zip(&target).position(|(ours, theirs)| ours != theirs) {
                graph.entry(module[..=at].to_vec()).or_default().entry(target[..=at].to_vec()).or_insert(*path);
            }
        }
        for name in outline.impls.iter().filter_map(|name| aliases(&imports, name).pop()) {
            let first = *impls.entry(name.clone()).or_insert(*path);
            if is_published && first != *path {
                let problem = format!("`{}` also has inherent methods in {first}", name.join("::"));
                findings.push(Finding::new(*path, problem, "merge the blocks, or extract a type that owns its state"));
            }
        }
    }
    let mut reported = BTreeSet::new();
    for (start, edges) in &graph {
        if let Some(cycle) = shortest_cycle(&graph, start).filter(|_| !reported.contains(start)) {
            let names: Vec<String> = cycle.iter().map(|module| module.join("::")).collect();
            let problem = format!("import cycle: {}", names.join(" > "));
            findings.push(Finding::new(
                edges[&cycle[1]],
                problem,
                "move the shared items into a module that imports neither",
            ));
            reported.extend(cycle);
        }
    }
    graph
}

/// Follows imports and re-exports from `path` to the definition, returning every path on the way.
fn aliases<'a>(imports: &BTreeMap<Path<'a>, Path<'a>>, path: &[&'a str]) -> Vec<Path<'a>> {
    let follow = |path: &Path<'a>| {
        (1..=path.len()).find_map(|len| Some([imports.get(&path[..len])?.as_slice(), &path[len..]].concat()))
    };
    // Stop after eight steps, because an import such as `use async_trait::async_trait` appears to refer to itself.
    std::iter::successors(Some(path.to_vec()), follow).take(8).collect()
}

fn shortest_cycle<'a>(graph: &Graph<'a>, start: &[&'a str]) -> Option<Vec<Path<'a>>> {
    let (mut queue, mut seen) = (VecDeque::from([vec![start.to_vec()]]), BTreeSet::new());
    while let Some(walk) = queue.pop_front() {
        for next in graph.get(walk.last()?).into_iter().flat_map(BTreeMap::keys).filter(|next| seen.insert(*next)) {
            let walk = [walk.as_slice(), std::slice::from_ref(next)].concat();
            if next == start {
                return Some(walk);
            }
            queue.push_back(walk);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    fn problems_in(package: &str, files: &[(&str, &str)]) -> Vec<String> {
        let files: Vec<_> = files.iter().map(|(name, text)| (format!("{package}/src/{name}.rs"), *text)).collect();
        let mut findings = Vec::new();
        super::check(files.iter().map(|(path, text)| (path.as_str(), *text)), &mut findings);
        findings.into_iter().map(|finding| finding.problem).collect()
    }

    fn problems(files: &[(&str, &str)]) -> Vec<String> {
        problems_in("crates/x", files)
    }

    fn with_b(text: &str) -> Vec<String> {
        let a = "use crate::b::B; pub struct A; impl A {}";
        problems(&[("lib", "pub use a::A as Public;"), ("a/mod", a), ("b", text)])
    }

    #[test]
    fn finds_import_cycles_in_every_import_syntax() {
        for text in [
            "use crate::a::A;",
            "use crate::{c::{C, D}, a::{self}};",
            "use crate::Public;",
            "fn f<'a>() { g('\"', '\\'', \"\\\\\"); super::a::f() }",
            "mod inner { use super::super::a::*; }",
            "#[cfg(test)] mod tests; use crate::a;",
        ] {
            assert_eq!(with_b(text), ["import cycle: a > b > a"], "{text}");
        }
        let nested = [("p/a/x", "use crate::p::b;"), ("p/b", "use super::c;"), ("p/c", "use super::a::y;")];
        assert_eq!(problems(&nested), ["import cycle: p::a > p::b > p::c > p::a"]);
    }

    #[test]
    fn structure_check_ignores_comments_literals_tests_and_parent_items() {
        for text in [
            "/// [crate::a]\n/* crate::a */",
            "f(\"\\\" crate::a\", r#\"\" crate::a\"#);",
            "#[cfg(test)] mod tests { fn f() {} use crate::a; }",
            "mod inner { use super::a; }",
            "use super::DEFINED_IN_PARENT;",
            "struct A; impl A {}",
        ] {
            assert_eq!(with_b(text), [""; 0], "{text}");
        }
    }

    #[test]
    fn finds_inherent_methods_in_a_second_file() {
        let with_child = |text| problems(&[("a", "struct A; impl A {} impl A {}"), ("a/b", text)]);
        for text in ["use super::A; impl<F: Fn() -> u8> A<F> {}", "impl crate::a::A {}"] {
            assert_eq!(with_child(text), ["`a::A` also has inherent methods in crates/x/src/a.rs"]);
        }
        assert_eq!(with_child("use super::A; impl Drop for A {}"), [""; 0]);
    }

    #[test]
    fn layers_of_the_relay_import_only_downwards() {
        let files = [
            ("lib", "pub use service::Service;"),
            ("cli", "use crate::engine;"),
            ("engine/mod", ""),
            ("engine/route", "use crate::{config, Service};"),
            ("extra", ""),
        ];
        assert_eq!(
            problems_in("crates/outbox-relay", &files),
            ["`engine` imports `service` from a higher layer", "`extra` is in no layer"]
        );
    }

    #[test]
    fn unpublished_crates_are_checked_only_for_cycles() {
        for (package, root) in [("tests/services", "lib"), ("crates/outbox-testkit", "lib"), ("xtask", "main")] {
            let files = [(root, "use a::A;"), ("a", "use crate::b; struct A; impl A {}"), ("b", "impl crate::A {}")];
            assert_eq!(problems_in(package, &files), ["import cycle: a > b > a"], "{package}");
        }
    }
}
