//! Rule `links`: the links in Markdown files, and the pages that other files name, must exist with their headings.
//!
//! The second kind covers help texts, error messages and comments. Every page of the manual must also be in its contents.

use std::collections::{HashMap, HashSet};

use super::Finding;

const RULE: &str = "links";
const BOOK: &str = "docs/";
const CONTENTS: &str = "docs/SUMMARY.md";

struct Link {
    source: String,
    line: usize,
    /// Path from the repository's root.
    target: String,
    anchor: String,
}

#[derive(Default)]
pub(crate) struct Links {
    links: Vec<Link>,
    /// The anchors of each Markdown file.
    anchors: HashMap<String, HashSet<String>>,
}

impl Links {
    pub(crate) fn add(&mut self, path: &str, text: &str) {
        // The tests below have broken links on purpose.
        if path == file!() {
            return;
        }
        if path.ends_with(".md") {
            self.add_page(path, text);
        }
        for (line, number) in text.lines().zip(1..) {
            for (target, anchor) in named_pages(line) {
                self.links.push(Link { source: path.into(), line: number, target: target.into(), anchor });
            }
        }
    }

    fn add_page(&mut self, path: &str, text: &str) {
        let anchors = self.anchors.entry(path.into()).or_default();
        let mut is_fenced = false;
        for (line, number) in text.lines().zip(1..) {
            is_fenced ^= line.trim_start().starts_with("```");
            if is_fenced {
                continue;
            }
            if let Some(heading) =
                line.strip_prefix('#').and_then(|it| it.trim_start_matches('#').strip_prefix(' '))
            {
                add_anchor(anchors, heading);
            }
            let urls = line.split("](").skip(1).filter_map(|rest| rest.split([')', ' ']).next());
            for url in urls.filter(|url| !url.contains(':')) {
                let (file, anchor) = url.split_once('#').unwrap_or((url, ""));
                let target = resolve(path, file);
                self.links.push(Link { source: path.into(), line: number, target, anchor: anchor.into() });
            }
        }
    }

    /// Checks the links against the paths of all `files`, including the binary ones.
    pub(crate) fn check(&self, files: &[String]) -> Vec<Finding> {
        let mut paths: HashSet<&str> = files.iter().map(String::as_str).collect();
        for file in files {
            paths.extend(file.match_indices('/').map(|(end, _)| &file[..end]));
        }
        let mut findings = Vec::new();
        for Link { source, line, target, anchor } in &self.links {
            if !paths.contains(target.as_str()) {
                findings.push(Finding::new(source, *line, RULE, format!("{target} does not exist")));
            } else if !anchor.is_empty() && self.anchors.get(target).is_some_and(|it| !it.contains(anchor)) {
                findings.push(Finding::new(
                    source,
                    *line,
                    RULE,
                    format!("{target} has no heading #{anchor}"),
                ));
            }
        }
        for page in files.iter().filter(|file| file.starts_with(BOOK) && self.anchors.contains_key(*file)) {
            if page != CONTENTS && !self.links.iter().any(|it| it.source == CONTENTS && it.target == *page) {
                findings.push(Finding::new(page, 1, RULE, format!("add this page to {CONTENTS}")));
            }
        }
        findings
    }
}

/// Returns the manual's pages in a line with their anchors, which are written as `PAGE#anchor` or `"Heading" in PAGE`.
fn named_pages(line: &str) -> impl Iterator<Item = (&str, String)> {
    line.match_indices(BOOK).filter_map(|(start, _)| {
        let (before, rest) = line.split_at(start);
        // Markdown links are relative to their page, and URLs name the files of other projects.
        if before.ends_with("](") || (before.ends_with('/') && !before.ends_with("../")) {
            return None;
        }
        let name =
            rest.split(|c: char| !c.is_alphanumeric() && !"/-_.#".contains(c)).next()?.trim_end_matches('.');
        let (page, anchor) = name.split_once('#').unwrap_or((name, ""));
        let heading = before.strip_suffix("\" in ").and_then(|quoted| quoted.rsplit('"').next());
        page.ends_with(".md").then(|| (page, heading.map_or_else(|| anchor.into(), slug)))
    })
}

/// Adds a heading's anchor, with a number if the page has had the same heading before.
fn add_anchor(anchors: &mut HashSet<String>, heading: &str) {
    let mut anchor = slug(heading);
    let mut repeats = 0;
    while !anchors.insert(anchor) {
        repeats += 1;
        anchor = format!("{}-{repeats}", slug(heading));
    }
}

/// Converts a heading to an anchor, as mdBook and code hosts do.
fn slug(heading: &str) -> String {
    let text = heading.trim().to_lowercase().replace(' ', "-");
    text.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect()
}

/// Returns the path from the repository's root for a link in `page`.
fn resolve(page: &str, link: &str) -> String {
    if link.is_empty() {
        return page.into();
    }
    let mut parts: Vec<&str> = page.split('/').collect();
    parts.pop();
    for part in link.trim_end_matches('/').split('/') {
        match part {
            "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => parts.truncate(parts.len() - 1),
            _ => parts.push(part),
        }
    }
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the findings for a file beside a book of one page.
    fn findings(path: &str, text: &str) -> Vec<String> {
        let page = "# The `a.b` key\n## Limits\n## Limits\n```sh\n# Comment\n[x](nowhere.md)\n```\n";
        let files = [(CONTENTS, "[A](start/a.md)"), ("docs/start/a.md", page), (path, text)];
        let mut links = Links::default();
        for (path, text) in files {
            links.add(path, text);
        }
        links.check(&files.map(|(path, _)| path.to_owned())).into_iter().map(|it| it.advice).collect()
    }

    #[test]
    fn markdown_links_need_their_files_and_headings() {
        let valid =
            "# Top\n[a](docs/start/a.md#the-ab-key) [b](docs/start/a.md#limits-1) [c](#top) [d](docs/)";
        assert!(findings("README.md", valid).is_empty());
        assert!(findings("a/b.md", "[a](../docs/start/a.md) [b](https://example.org/docs/b.md)").is_empty());
        for url in ["docs/start/A.md", "docs/start/a.md#comment", "#limits", "../../README.md", "a.png"] {
            assert_eq!(findings("README.md", &format!("[a]({url})")).len(), 1, "{url}");
        }
    }

    #[test]
    fn pages_in_messages_need_their_files_and_headings() {
        assert!(
            findings("a.rs", r#""see \"Limits\" in docs/start/a.md, or docs/start/a.md#limits.""#).is_empty()
        );
        assert_eq!(findings("a.rs", "/// See docs/A.md."), ["docs/A.md does not exist"]);
        for text in [r#""see \"Old name\" in docs/start/a.md""#, "(docs/start/a.md#old-name)"] {
            assert_eq!(findings("a.rs", text), ["docs/start/a.md has no heading #old-name"]);
        }
    }

    #[test]
    fn a_page_must_be_in_the_contents() {
        assert_eq!(findings("docs/start/b.md", "# B"), ["add this page to docs/SUMMARY.md"]);
    }
}
