//! Finds import cycles between files, and imports that go against the order of a directory's modules.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{Delimiter, Spacing, TokenStream, TokenTree};

use super::{production_lines, rust_files, top_module};

/// A module path, such as `["edge", "socket", "reader"]` for `src/edge/socket/reader.rs`.
type Module = Vec<String>;
type ImportGraph = BTreeMap<Module, BTreeSet<Module>>;

/// A path that a file imports or uses, and its local name.
#[derive(Debug, PartialEq, Eq)]
struct Import {
    path: Vec<String>,
    alias: String,
}

#[derive(Debug, PartialEq, Eq)]
enum Token {
    Word(String),
    PathSeparator,
    Comma,
    Star,
    Open,
    Close,
    Other,
}

/// Returns the top-level modules that contain a cycle, each with a list of the imports involved. Imports
/// between a module and its own descendants are allowed, because a parent defines the types that they share and
/// re-exports theirs.
pub(super) fn modules_with_cycles(source_root: &str) -> BTreeMap<String, String> {
    let mut import_graph = import_graph(source_root);
    for (own, needed) in &mut import_graph {
        needed.retain(|other| !own.starts_with(other) && !other.starts_with(own));
    }
    let mut modules = BTreeMap::<String, String>::new();
    for (module, needed) in only_cycles(import_graph) {
        let text = modules.entry(module[0].clone()).or_default();
        needed.iter().for_each(|other| {
            *text += &format!("{} imports {}\n", module.join("::"), other.join("::"))
        });
    }
    modules
}

/// Describes each violation of the `order` of the modules in `directory`, which is relative to `source_root`.
///
/// A module may import only those before it. Each entry is a path in the directory, such as `socket` or
/// `features/hooks`, and includes the descendants that have no entry of their own. `mod` is the directory's own file.
/// Modules that share an entry, separated by spaces, may import each other.
/// An import through a re-export counts as one from the module that defines the item.
pub(super) fn order_violations(source_root: &str, directory: &str, order: &[&str]) -> Vec<String> {
    check_order(&import_graph(source_root), directory, order)
}

fn check_order(import_graph: &ImportGraph, directory: &str, order: &[&str]) -> Vec<String> {
    let directory: Module = directory.split('/').map(str::to_owned).collect();
    let mut violations = Vec::new();
    let mut places = BTreeMap::new();
    for module in import_graph.keys() {
        let Some(path) = module.strip_prefix(directory.as_slice()) else {
            continue;
        };
        match place_in_order(path, order) {
            Some(place) => {
                places.insert(module, place);
            }
            None => violations.push(format!("{} is missing from the order", module.join("::"))),
        }
    }
    for (place, entry) in order.iter().enumerate() {
        if !places.values().any(|used| *used == place) {
            violations.push(format!("{entry} is not a module"));
        }
    }
    for (module, place) in &places {
        for other in &import_graph[*module] {
            if places
                .get(other)
                .is_some_and(|other_place| other_place > place)
            {
                violations.push(format!(
                    "{} imports {}",
                    module.join("::"),
                    other.join("::")
                ));
            }
        }
    }
    violations
}

/// Returns the index of the entry for the module at `path`, or else for its nearest ancestor in the directory.
fn place_in_order(path: &[String], order: &[&str]) -> Option<usize> {
    let place_of = |name: &str| {
        let has_name = |entry: &&str| entry.split(' ').any(|listed| listed == name);
        order.iter().position(has_name)
    };
    if path.is_empty() {
        return place_of("mod");
    }
    (1..=path.len())
        .rev()
        .find_map(|length| place_of(&path[..length].join("/")))
}

/// Keeps only the imports that are part of a cycle.
fn only_cycles(import_graph: ImportGraph) -> ImportGraph {
    let is_reachable = |from: &Module, to: &Module| {
        let mut seen = BTreeSet::new();
        let mut open = vec![from];
        while let Some(module) = open.pop() {
            open.extend(
                import_graph
                    .get(module)
                    .into_iter()
                    .flatten()
                    .filter(|other| seen.insert(*other)),
            );
        }
        seen.contains(to)
    };
    let mut cycles = import_graph.clone();
    cycles.retain(|module, needed| {
        needed.retain(|other| is_reachable(other, module));
        !needed.is_empty()
    });
    cycles
}

fn import_graph(source_root: &str) -> ImportGraph {
    let mut files = rust_files(source_root);
    // Generated files import nothing. Their `super::` paths start in inline modules, which this scan ignores.
    files
        .iter_mut()
        .filter(|(file, _)| file.ends_with("/generated.rs"))
        .for_each(|(_, text)| text.clear());
    let names: BTreeMap<Module, Vec<(Module, Import)>> = {
        let modules: BTreeSet<Module> = files
            .iter()
            .map(|(file, _)| module(file, source_root))
            .collect();
        let named = files
            .iter()
            .filter(|(file, _)| !["lib", "main"].contains(&top_module(file, source_root).as_str()));
        let named = named.map(|(file, text)| {
            let text: String = production_lines(file, text)
                .flat_map(|(_, line)| [line, "\n"])
                .collect();
            let own = module(file, source_root);
            let names = imports_in(&tokens(text.parse().unwrap()));
            let known = names
                .into_iter()
                .filter_map(|named| locate(&modules, &own, named))
                .collect();
            (own, known)
        });
        named.collect()
    };
    let needed = |own: &Module| {
        let others = names[own]
            .iter()
            .map(|(module, named)| origin(&names, module, named));
        others.cloned().collect()
    };
    names.keys().map(|own| (own.clone(), needed(own))).collect()
}

fn module(file: &str, source_root: &str) -> Module {
    let path = file
        .strip_prefix(source_root)
        .unwrap()
        .strip_suffix(".rs")
        .unwrap();
    let path = path.strip_suffix("/mod").unwrap_or(path);
    path.split('/').map(str::to_owned).collect()
}

/// Splits an import into its module and the rest of its path. Returns `None` for an import from another crate.
fn locate(modules: &BTreeSet<Module>, own: &Module, named: Import) -> Option<(Module, Import)> {
    let Import { path, alias } = named;
    let mut base = own.clone();
    let mut rest = path.as_slice();
    match path.first()?.as_str() {
        "crate" => base.clear(),
        "self" | "super" => {}
        child => {
            base.push(child.to_owned());
            if !modules.contains(&base) {
                return None;
            }
            base.pop();
        }
    }
    while let Some((first, tail)) = rest.split_first()
        && ["crate", "self", "super"].contains(&first.as_str())
    {
        if first == "super" {
            base.pop()?;
        }
        rest = tail;
    }
    while let Some((first, tail)) = rest.split_first() {
        base.push(first.clone());
        if !modules.contains(&base) {
            base.pop();
            break;
        }
        rest = tail;
    }
    Some((
        base,
        Import {
            path: rest.to_vec(),
            alias,
        },
    ))
}

/// Follows re-exports to the module that defines an item.
fn origin<'a>(
    names: &'a BTreeMap<Module, Vec<(Module, Import)>>,
    module: &'a Module,
    named: &Import,
) -> &'a Module {
    let reexport = named.path.first().and_then(|name| {
        let names = names.get(module)?;
        names
            .iter()
            .find(|(from, reexport)| reexport.alias == *name && from != module)
    });
    reexport.map_or(module, |(from, reexport)| origin(names, from, reexport))
}

fn tokens(stream: TokenStream) -> Vec<Token> {
    let mut tokens = Vec::new();
    let mut is_second_colon = false;
    for tree in stream {
        match tree {
            TokenTree::Ident(word) => tokens.push(Token::Word(word.to_string())),
            TokenTree::Punct(punct) if punct.as_char() == ':' => {
                if is_second_colon {
                    tokens.push(Token::PathSeparator);
                }
                is_second_colon = !is_second_colon && punct.spacing() == Spacing::Joint;
                continue;
            }
            TokenTree::Punct(punct) => tokens.push(match punct.as_char() {
                ',' => Token::Comma,
                '*' => Token::Star,
                _ => Token::Other,
            }),
            TokenTree::Group(group) => {
                let is_braced = group.delimiter() == Delimiter::Brace;
                let mut inner = self::tokens(group.stream());
                if is_braced
                    && matches!(&tokens[..], [.., Token::Word(word), Token::Word(_)] if word == "mod")
                {
                    rebase_on_file(&mut inner);
                }
                tokens.push(if is_braced { Token::Open } else { Token::Other });
                tokens.extend(inner);
                tokens.push(if is_braced {
                    Token::Close
                } else {
                    Token::Other
                });
            }
            TokenTree::Literal(_) => tokens.push(Token::Other),
        }
        is_second_colon = false;
    }
    tokens
}

/// Makes the paths in an inline module relative to its file: a leading `super` there is the file's `self`.
fn rebase_on_file(tokens: &mut [Token]) {
    let mut is_path_start = true;
    for token in tokens {
        if is_path_start && matches!(token, Token::Word(word) if word == "super") {
            *token = Token::Word("self".to_owned());
        }
        is_path_start = *token != Token::PathSeparator;
    }
}

fn imports_in(tokens: &[Token]) -> Vec<Import> {
    let mut names = Vec::new();
    let mut at = 0;
    while let Some(token) = tokens.get(at) {
        at = match token {
            Token::Word(word) if word == "pub" => skip_visibility(tokens, at),
            Token::Word(word) if word == "use" => use_tree(tokens, at + 1, &[], &mut names),
            Token::Word(word) if ["crate", "super", "self"].contains(&word.as_str()) => {
                let mut path = vec![word.clone()];
                at += 1;
                while let Some([Token::PathSeparator, Token::Word(word)]) = tokens.get(at..at + 2) {
                    path.push(word.clone());
                    at += 2;
                }
                if path.len() > 1 {
                    names.push(Import {
                        path,
                        alias: String::new(),
                    });
                }
                at
            }
            _ => at + 1,
        };
    }
    names
}

/// Returns the index after the `pub` at `at`, and after the path if it is a `pub(in path)`, which imports nothing.
fn skip_visibility(tokens: &[Token], at: usize) -> usize {
    match &tokens[at + 1..] {
        [Token::Other, Token::Word(word), path @ ..] if word == "in" => {
            let path = path.iter().take_while(|token| **token != Token::Other);
            at + 3 + path.count()
        }
        _ => at + 1,
    }
}

/// Parses the tree of a `use` declaration, and returns the index after its end.
fn use_tree(tokens: &[Token], mut at: usize, prefix: &[String], names: &mut Vec<Import>) -> usize {
    let mut path = prefix.to_vec();
    let mut alias = None;
    loop {
        match tokens.get(at) {
            Some(Token::Word(word)) if word == "as" => {
                if let Some(Token::Word(name)) = tokens.get(at + 1) {
                    alias = Some(name.clone());
                }
                at += 2;
            }
            Some(Token::Word(word)) => {
                if word != "self" || path.is_empty() {
                    path.push(word.clone());
                }
                at += 1;
            }
            Some(Token::PathSeparator | Token::Star) => at += 1,
            Some(Token::Open) => {
                at += 1;
                while !matches!(tokens.get(at), Some(Token::Close) | None) {
                    at = use_tree(tokens, at, &path, names);
                    at += usize::from(tokens.get(at) == Some(&Token::Comma));
                }
                return at + 1;
            }
            _ => {
                let alias = alias.or_else(|| path.last().cloned()).unwrap_or_default();
                names.push(Import { path, alias });
                return at;
            }
        }
    }
}

#[test]
fn every_import_of_a_file_is_found() {
    let text = "pub use a::{b::{self, C as D}, e::*, super::F}; pub(in crate::o) fn g(h: crate::i::J) { k!(\"x\", super::l::M) } // crate::n";
    let found: Vec<_> = imports_in(&tokens(text.parse().unwrap()))
        .into_iter()
        .map(|named| named.path.join("::"))
        .collect();
    assert_eq!(
        found,
        [
            "a::b",
            "a::b::C",
            "a::e",
            "a::super::F",
            "crate::i::J",
            "super::l::M"
        ]
    );
}

#[test]
fn a_cycle_is_found_and_imports_that_only_lead_to_it_are_not_reported() {
    let of = |pairs: &[(&str, &str)]| {
        let mut import_graph = ImportGraph::new();
        for (module, needed) in pairs {
            import_graph
                .entry(vec![(*module).to_owned()])
                .or_default()
                .insert(vec![(*needed).to_owned()]);
        }
        import_graph
    };
    let cycle = [("b", "c"), ("c", "d"), ("d", "b")];
    let around = [("a", "b"), ("d", "e"), ("e", "f")];
    assert_eq!(only_cycles(of(&[&cycle[..], &around].concat())), of(&cycle));
    assert_eq!(only_cycles(of(&around)), ImportGraph::new());
    let second = [("f", "g"), ("g", "f")];
    let both = [&cycle[..], &second].concat();
    assert_eq!(
        only_cycles(of(&[&both[..], &around].concat())),
        of(&both),
        "e only lies between two cycles"
    );
}

#[test]
fn imports_against_the_order_are_found() {
    let module = |path: &str| Module::from_iter(path.split('/').map(str::to_owned));
    let mut import_graph = ImportGraph::new();
    for (own, needed) in [
        ("hub", "hub/b"),
        ("hub/a", "log"),
        ("hub/a/late", "hub/b"),
        ("hub/b", "hub/a"),
        ("hub/b/child", "hub"),
        ("log", "hub"),
    ] {
        import_graph.insert(module(own), BTreeSet::from([module(needed)]));
    }
    let check = |order: &[&str]| check_order(&import_graph, "hub", order);
    assert_eq!(
        check(&["a", "b", "mod"]),
        ["hub::a::late imports hub::b", "hub::b::child imports hub"]
    );
    assert_eq!(check(&["a", "b", "a/late", "mod", "b/child"]), [""; 0]);
    assert_eq!(
        check(&["a", "c", "mod"]),
        [
            "hub::b is missing from the order",
            "hub::b::child is missing from the order",
            "c is not a module"
        ]
    );
}

#[test]
fn paths_in_an_inline_module_are_relative_to_that_module() {
    let text = "mod a { use super::B; use super::super::C; } use super::D;";
    let found: Vec<_> = imports_in(&tokens(text.parse().unwrap()))
        .into_iter()
        .map(|named| named.path.join("::"))
        .collect();
    assert_eq!(found, ["self::B", "self::super::C", "super::D"]);
}
