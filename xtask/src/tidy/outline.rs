//! Extracts paths, imports and inherent `impl` blocks from Rust source. Lexical: macros and globs are not expanded.

/// A path from the crate root.
pub(super) type Path<'a> = Vec<&'a str>;

/// The paths that one file refers to, excluding its `#[cfg(test)]` items.
#[derive(Default)]
pub(super) struct Outline<'a> {
    /// Every imported or qualified path. A path into another crate is not recognized as such, and is recorded as if it
    /// were relative to the current module.
    pub(super) references: Vec<Path<'a>>,
    /// For each `use`, the path of the name that it introduces and the path that it refers to.
    pub(super) imports: Vec<(Path<'a>, Path<'a>)>,
    /// The types with an inherent `impl` block.
    pub(super) impls: Vec<Path<'a>>,
}

impl<'a> Outline<'a> {
    pub(super) fn new(module: &[&'a str], text: &'a str) -> Self {
        let mut outline = Self::default();
        outline.scan(module, &tokens(text));
        outline
    }

    fn scan(&mut self, module: &[&'a str], mut rest: &[&'a str]) {
        let mut previous = ";";
        while !rest.is_empty() {
            let consumed = match rest {
                ["#", "[", "cfg", "(", "test", ..] | ["#", "[", "cfg", "(", "all", "(", "test", ..] => item_len(rest),
                ["mod", name, "{", ..] => {
                    let len = item_len(rest);
                    self.scan(&[module, &[*name]].concat(), &rest[3..len]);
                    len
                }
                ["use", next, ..] if *next != "<" => {
                    let len = item_len(rest);
                    self.use_tree(module, &rest[1..len]);
                    len
                }
                ["impl", header @ ..] if [";", "}", "]"].contains(&previous) => {
                    self.impls.extend(inherent_type(header).map(|path| absolute(module, &path)));
                    1
                }
                ["crate" | "super", "::", ..] => {
                    let more = rest[1..].as_chunks::<2>().0.iter().take_while(|pair| pair[0] == "::").count();
                    let path: Path<'a> = rest.iter().step_by(2).take(1 + more).copied().collect();
                    self.references.push(absolute(module, &path));
                    1 + 2 * more
                }
                _ => 1,
            };
            (previous, rest) = (rest[consumed - 1], &rest[consumed..]);
        }
    }

    fn use_tree(&mut self, module: &[&'a str], tree: &[&'a str]) {
        let (mut path, mut groups, mut alias) = (Vec::new(), Vec::new(), None);
        let mut tree = tree.iter().copied();
        while let Some(token) = tree.next() {
            match token {
                "::" => {}
                "as" => alias = tree.next(),
                "{" => groups.push(path.len()),
                "," | "}" | ";" => {
                    if path.len() > groups.last().copied().unwrap_or(0) {
                        let target = absolute(module, &path);
                        let name = alias.take().or(target.last().copied());
                        self.imports.push(([module, name.as_slice()].concat(), target.clone()));
                        self.references.push(target);
                    }
                    groups.pop_if(|_| token == "}");
                    path.truncate(groups.last().copied().unwrap_or(0));
                }
                segment => path.push(segment),
            }
        }
    }
}

fn absolute<'a>(module: &[&'a str], path: &[&'a str]) -> Path<'a> {
    let mut result = module.to_vec();
    for segment in path {
        match *segment {
            "crate" => result.clear(),
            "super" => result.truncate(result.len().saturating_sub(1)),
            "self" => {}
            name => result.push(name),
        }
    }
    result
}

/// Returns the type named after `impl`, or `None` for a trait implementation.
fn inherent_type<'a>(header: &[&'a str]) -> Option<Path<'a>> {
    let (mut depth, mut path) = (0, Vec::new());
    for token in header.iter().copied().take_while(|token| !["{", "where"].contains(token)) {
        match token {
            "<" => depth += 1,
            ">" => depth -= 1,
            "for" if depth == 0 => return None,
            name if depth == 0 && name != "::" => path.push(name),
            _ => {}
        }
    }
    Some(path)
}

/// Counts the tokens up to the `;` or `}` that ends the first item.
fn item_len(tokens: &[&str]) -> usize {
    let mut depth = 0;
    let end = tokens.iter().position(|token| {
        depth += i32::from(["{", "(", "["].contains(token)) - i32::from(["}", ")", "]"].contains(token));
        depth <= 0 && [";", "}"].contains(token)
    });
    end.map_or(tokens.len(), |end| end + 1)
}

/// Splits source into words, literals and punctuation, dropping comments.
fn tokens(text: &str) -> Vec<&str> {
    let (mut tokens, mut rest) = (Vec::new(), text.trim_start());
    while !rest.is_empty() {
        let (token, tail) = rest.split_at(token_len(rest).unwrap_or(rest.len()));
        if !token.starts_with("//") && !token.starts_with("/*") {
            tokens.push(token);
        }
        rest = tail.trim_start();
    }
    tokens
}

/// Returns `None` if the token extends to the end of the text.
fn token_len(text: &str) -> Option<usize> {
    let through = |from: usize, end: &str| Some(from + text.get(from..)?.find(end)? + end.len());
    let word = text.find(|c: char| !c.is_alphanumeric() && c != '_')?;
    let hashes = text[word..].bytes().take_while(|byte| *byte == b'#').count();
    if ["r", "br"].contains(&&text[..word]) && text[word + hashes..].starts_with('"') {
        return through(word + hashes + 1, &format!("\"{}", "#".repeat(hashes)));
    }
    match text.as_bytes() {
        [b'/', b'/', ..] => through(2, "\n"),
        [b'/', b'*', ..] => through(2, "*/"),
        [b':', b':', ..] | [b'-', b'>', ..] => Some(2),
        [b'\'', b'\\', ..] => through(3, "'"),
        [b'\'', ..] if text.chars().nth(2) == Some('\'') => through(1, "'"),
        [b'"', ..] => {
            let mut at = 1;
            loop {
                match text.as_bytes().get(at)? {
                    b'"' => return Some(at + 1),
                    b'\\' => at += 2,
                    _ => at += 1,
                }
            }
        }
        _ => Some(word.max(text.chars().next()?.len_utf8())),
    }
}
