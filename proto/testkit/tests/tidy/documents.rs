//! Links between the Markdown documents.

use std::fs;
use std::path::{Path, PathBuf};

fn documents(dir: &Path, found: &mut Vec<PathBuf>) {
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let name = path.file_name().unwrap().to_string_lossy();
        if path.is_dir() && !name.starts_with('.') && name != "target" && name != "store" {
            documents(&path, found);
        } else if name.ends_with(".md") {
            found.push(path);
        }
    }
}

/// Returns the text outside fenced code blocks.
fn prose(path: &Path) -> String {
    fs::read_to_string(path).unwrap().split("```").step_by(2).collect()
}

/// Returns true if the document has a heading with this anchor, as GitHub derives it.
fn has_anchor(path: &Path, anchor: &str) -> bool {
    prose(path).lines().filter(|line| line.starts_with('#')).any(|line| {
        let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        title.chars().filter(|c| c.is_alphanumeric() || "-_".contains(*c)).eq(anchor.chars())
    })
}

#[test]
fn relative_links_resolve() {
    let mut paths = Vec::new();
    documents(&crate::root(), &mut paths);
    assert!(paths.len() > 20, "{paths:?}");
    let mut broken = Vec::new();
    for path in &paths {
        let text = prose(path);
        let links = text.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
        for link in links.filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if file.is_empty() { path.clone() } else { path.with_file_name(file) };
            if !target.exists() || !(anchor.is_empty() || has_anchor(&target, anchor)) {
                broken.push(format!("{}: {link}", path.display()));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn summary_links_every_page() {
    let docs = crate::root().join("docs");
    let mut paths = Vec::new();
    documents(&docs, &mut paths);
    let summary = prose(&docs.join("SUMMARY.md"));
    let pages = paths.iter().map(|path| path.strip_prefix(&docs).unwrap().to_string_lossy());
    let is_listed = |page: &str| page == "SUMMARY.md" || summary.contains(&format!("({page})"));
    let missing: Vec<_> = pages.filter(|page| !is_listed(page)).collect();
    assert!(missing.is_empty(), "{missing:?}");
}
