//! Finds import cycles between the files of a crate, and imports against the order of the layers in `site`.
//!
//! A re-exported name counts as an import from the file that defines it. A submodule is part of its
//! parent, so it may use items that the parent defines. Test code is ignored.

use std::collections::BTreeMap;

use anyhow::{Context, Result};
use petgraph::{algo::tarjan_scc, graphmap::DiGraphMap};
use syn::{
    Attribute, Meta, UseTree, Visibility,
    visit::{self, Visit},
};

/// Limits the recursion for self-referring imports such as `use anyhow::anyhow`.
const ALIAS_DEPTH_MAX: usize = 8;

/// The modules of `site/src`. Each may import only those before it.
const SITE_LAYERS: [&str; 14] = [
    "config",
    "metrics",
    "load",
    "users",
    "role",
    "serve",
    "parts",
    "tenure",
    "maintenance",
    "moves",
    "status",
    "control",
    "site",
    "upstream",
];

/// Modules by file path without `.rs`. A crate's root module is named after its `src` directory.
type Modules<'a> = BTreeMap<&'a str, Imports>;

#[derive(Default)]
struct Imports {
    /// The path behind each name that a `use` declares.
    aliases: BTreeMap<String, Vec<String>>,
    /// All paths that the file refers to.
    paths: Vec<Vec<String>>,
}

/// Returns one description for each group of files that import each other, and for each import of a higher layer.
pub(super) fn check(sources: &BTreeMap<String, String>) -> Result<Vec<String>> {
    let mut modules = Modules::new();
    for (path, text) in sources {
        if path.contains("/src/") && !path.contains("/tests") {
            let file = syn::parse_file(text).with_context(|| format!("cannot parse {path}"))?;
            let name = path
                .trim_end_matches(".rs")
                .trim_end_matches("/lib")
                .trim_end_matches("/main");
            modules.entry(name).or_default().visit_file(&file);
        }
    }
    let mut graph = DiGraphMap::<&str, &str>::new();
    for (&from, imports) in &modules {
        for path in &imports.paths {
            let to = resolve(&modules, from, path, 0);
            if from != to && !from.starts_with(&format!("{to}/")) && !graph.contains_edge(from, to)
            {
                graph.add_edge(from, to, path.last().map_or("", String::as_str));
            }
        }
    }
    let describe = |files: Vec<&str>| {
        let mut text =
            "import cycle: move the shared items into a new file that imports none of these"
                .to_owned();
        for (from, to, name) in graph.all_edges() {
            if files.contains(&from) && files.contains(&to) {
                text += &format!("\n  {from}.rs uses {name} from {to}.rs");
            }
        }
        text
    };
    let groups = tarjan_scc(&graph).into_iter();
    Ok(groups
        .filter(|files| files.len() > 1)
        .map(describe)
        .chain(graph.all_edges().filter_map(check_layers))
        .collect())
}

fn check_layers((from, to, name): (&str, &str, &&str)) -> Option<String> {
    let layer = |module: &str| {
        let top = module.strip_prefix("site/src/")?.split('/').next()?;
        Some(SITE_LAYERS.iter().position(|layer| *layer == top))
    };
    let problem = match (layer(from)?, layer(to)?) {
        (Some(own), Some(other)) if other <= own => return None,
        (Some(_), Some(_)) => "which is a higher layer. Move one of them",
        (None, _) | (_, None) => "and one of them is not in SITE_LAYERS. Add it",
    };
    Some(format!("{from}.rs uses {name} from {to}.rs, {problem}"))
}

/// Returns the module that defines `path`, or `module` itself for local and external names.
fn resolve<'a>(modules: &Modules<'a>, module: &'a str, path: &[String], depth: usize) -> &'a str {
    let Some((first, rest)) = path.split_first() else {
        return module;
    };
    let next = match first.as_str() {
        "self" => Some(module),
        "super" => module.rsplit_once('/').map(|(parent, _)| parent),
        "crate" => module.find("/src").map(|at| &module[..at + "/src".len()]),
        child => modules
            .get_key_value(format!("{module}/{child}").as_str())
            .map(|(name, _)| *name),
    };
    let alias = modules
        .get(module)
        .and_then(|imports| imports.aliases.get(first));
    match (next, alias) {
        (Some(next), _) => resolve(modules, next, rest, depth),
        (None, Some(alias)) if depth < ALIAS_DEPTH_MAX => {
            resolve(modules, module, &[alias, rest].concat(), depth + 1)
        }
        (None, _) => module,
    }
}

impl Imports {
    fn add(&mut self, prefix: &[String], tree: &UseTree, visibility: &Visibility) {
        let join = |name: &syn::Ident| [prefix, &[name.to_string()]].concat();
        let (name, path) = match tree {
            UseTree::Path(path) => return self.add(&join(&path.ident), &path.tree, visibility),
            UseTree::Group(group) => {
                return group
                    .items
                    .iter()
                    .for_each(|tree| self.add(prefix, tree, visibility));
            }
            UseTree::Name(leaf) => (leaf.ident.to_string(), join(&leaf.ident)),
            UseTree::Rename(leaf) => (leaf.rename.to_string(), join(&leaf.ident)),
            UseTree::Glob(_) => ("*".to_owned(), prefix.to_vec()),
        };
        if matches!(visibility, Visibility::Inherited) {
            self.paths.push(path.clone());
        }
        self.aliases.insert(name, path);
    }
}

impl Visit<'_> for Imports {
    fn visit_item_use(&mut self, item: &syn::ItemUse) {
        if !item.attrs.iter().any(is_cfg_test) {
            self.add(&[], &item.tree, &item.vis);
        }
    }

    fn visit_item_mod(&mut self, item: &syn::ItemMod) {
        if !item.attrs.iter().any(is_cfg_test) {
            visit::visit_item_mod(self, item);
        }
    }

    fn visit_path(&mut self, path: &syn::Path) {
        let names: Vec<_> = path
            .segments
            .iter()
            .map(|segment| segment.ident.to_string())
            .collect();
        // A single lowercase name is usually a variable, which may be named like a module.
        if names.len() > 1 || names[0].starts_with(char::is_uppercase) {
            self.paths.push(names);
        }
        visit::visit_path(self, path);
    }
}

fn is_cfg_test(attribute: &Attribute) -> bool {
    matches!(&attribute.meta, Meta::List(list) if list.path.is_ident("cfg") && list.tokens.to_string() == "test")
}

#[cfg(test)]
mod tests {
    /// Counts the cycles in a crate where `a` imports `b`, `b` imports `b::c`, and `b::c` contains `code`.
    fn cycles(code: &str) -> usize {
        let files = [
            ("lib", "pub use a::A as Public;"),
            ("a", "use crate::b::B;"),
            ("b", "use self::c::C;"),
            ("b/c", code),
        ];
        let sources = files.map(|(name, text)| (format!("x/src/{name}.rs"), text.to_owned()));
        super::check(&sources.into()).unwrap().len()
    }

    #[test]
    fn a_layer_of_the_site_may_import_only_lower_ones() {
        for (from, to, problems) in [
            ("moves", "role", 0),
            ("role", "moves", 1),
            ("new", "role", 1),
        ] {
            let sources = [
                (
                    format!("site/src/{from}/a.rs"),
                    format!("use crate::{to}::B;"),
                ),
                (format!("site/src/{to}.rs"), String::new()),
            ];
            assert_eq!(super::check(&sources.into()).unwrap().len(), problems);
        }
    }

    #[test]
    fn a_cycle_is_found_however_the_import_is_written() {
        assert_eq!(cycles("use crate::{a::{self, A}};"), 1);
        assert_eq!(cycles("use super::super::a::*;"), 1);
        assert_eq!(cycles("use crate::Public;"), 1);
        assert_eq!(cycles("fn f() { crate::a::g() }"), 1);
    }

    #[test]
    fn parent_items_external_crates_and_tests_form_no_cycle() {
        assert_eq!(cycles("use super::B; use anyhow::anyhow;"), 0);
        assert_eq!(cycles("#[cfg(test)] mod tests { use crate::a::A; }"), 0);
    }
}
