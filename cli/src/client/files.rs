//! Reads the manifests given with `-f` from files, directories and standard input, and records the source of each.
//!
//! Input sizes are limited. All input is read before any request is sent, so an unreadable or malformed file stops the
//! command before it changes anything.

use crate::client::Session;
use crate::client::failure::Failure;
use crate::client::kinds::Resource;
use crate::client::output::str_at;
use clap::Args;
use fairlead_proto::manifest::{self, MAX_FILE_BYTES};
use fairlead_proto::model::Key;
use serde_json::Value;
use std::io::Read;
use std::path::{Path, PathBuf};

/// Maximum directory depth that `-R` descends to.
const MAX_DIRECTORY_DEPTH: usize = 32;

/// Flags that select manifest files.
#[derive(Args, Clone, Debug, Default)]
pub struct Files {
    /// Manifest file or directory; use - for standard input
    #[arg(short, long, value_name = "FILE", value_delimiter = ',')]
    pub filename: Vec<String>,
    /// Also read the subdirectories of directories given with -f
    #[arg(short = 'R', long)]
    pub recursive: bool,
}

/// A manifest and its source.
#[derive(Clone, Debug)]
pub struct Document {
    /// The manifest.
    pub value: Value,
    /// The file path, or `STDIN`.
    pub source: String,
}

impl Files {
    /// Reads all documents, in order.
    ///
    /// # Errors
    /// Fails at the first file that cannot be read or parsed, or if there are no documents.
    pub fn documents(&self, verb: &str) -> Result<Vec<Document>, Failure> {
        if self.filename.is_empty() {
            return Err(Failure::local("must specify -f"));
        }
        let mut documents = Vec::new();
        for name in &self.filename {
            if name == "-" {
                parse_documents(&read_limited(std::io::stdin().lock(), "STDIN")?, "STDIN", &mut documents)?;
                continue;
            }
            let path = Path::new(name);
            if !path.exists() {
                return Err(Failure::local(format!("the path {name:?} does not exist")));
            }
            if path.is_dir() {
                let previous_len = documents.len();
                let file_count = self.read_directory(path, 0, &mut documents)?;
                if file_count == 0 && documents.len() == previous_len {
                    return Err(Failure::local(format!(
                        "error reading [{name}]: recognized file extensions are [.json .yaml .yml]"
                    )));
                }
            } else {
                read_file(path, &mut documents)?;
            }
        }
        if documents.is_empty() {
            return Err(Failure::local(format!("no objects passed to {verb}")));
        }
        Ok(documents)
    }

    /// Reads the manifests in a directory in name order, and returns the number of files read.
    fn read_directory(&self, path: &Path, depth: usize, documents: &mut Vec<Document>) -> Result<usize, Failure> {
        let read_error = |error: std::io::Error| Failure::local(format!("error reading {}: {error}", path.display()));
        if depth > MAX_DIRECTORY_DEPTH {
            return Err(Failure::local(format!(
                "error reading {}: directories are nested more than {MAX_DIRECTORY_DEPTH} levels deep",
                path.display()
            )));
        }
        let entries = std::fs::read_dir(path).map_err(read_error)?;
        let mut paths: Vec<PathBuf> =
            entries.map(|entry| entry.map(|entry| entry.path())).collect::<Result<_, _>>().map_err(read_error)?;
        paths.sort();
        let mut file_count = 0;
        for path in paths {
            let extension = path.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
            if path.is_dir() {
                if self.recursive {
                    file_count += self.read_directory(&path, depth + 1, documents)?;
                }
            } else if matches!(extension, "json" | "yaml" | "yml") {
                read_file(&path, documents)?;
                file_count += 1;
            }
        }
        Ok(file_count)
    }
}

fn read_file(path: &Path, documents: &mut Vec<Document>) -> Result<(), Failure> {
    let source = path.display().to_string();
    let reader =
        std::fs::File::open(path).map_err(|error| Failure::local(format!("error reading {source}: {error}")))?;
    parse_documents(&read_limited(reader, &source)?, &source, documents)
}

fn read_limited(reader: impl Read, source: &str) -> Result<String, Failure> {
    fairlead_proto::text::read(reader, MAX_FILE_BYTES as u64)
        .map_err(|error| Failure::local(format!("error reading {source}: {error}")))
}

fn parse_documents(text: &str, source: &str, documents: &mut Vec<Document>) -> Result<(), Failure> {
    let parsed =
        manifest::documents(text).map_err(|error| Failure::local(format!("error parsing {source}: {error}")))?;
    documents.extend(parsed.into_iter().map(|value| Document { value, source: source.to_owned() }));
    Ok(())
}

impl Document {
    /// Returns the manifest's resource type and key. The namespace defaults to the session's.
    ///
    /// # Errors
    /// Returns kubectl's message if the kind is missing or unknown, or if the namespace conflicts with `--namespace`.
    pub fn identify(&self, session: &Session) -> Result<(&'static Resource, Key), Failure> {
        let (version, kind) = (str_at(&self.value, "/apiVersion"), str_at(&self.value, "/kind"));
        let (name, namespace) = (str_at(&self.value, "/metadata/name"), str_at(&self.value, "/metadata/namespace"));
        for (field, value) in [("kind", kind), ("apiVersion", version)] {
            if value.is_empty() {
                return Err(Failure::local(format!("unable to decode {:?}: Object '{field}' is missing", self.source)));
            }
        }
        let resource = manifest::kind_by_name(kind).map(Resource::from_kind);
        let Some(resource) = resource.filter(|resource| resource.api_version() == version) else {
            return Err(crate::client::unserved::no_match(&self.value, &self.source));
        };
        if resource.is_namespaced()
            && session.namespace_given
            && !namespace.is_empty()
            && namespace != session.namespace
        {
            return Err(Failure::local(format!(
                "the namespace from the provided object {namespace:?} does not match the namespace {:?}. You must pass '--namespace={namespace}' to perform this operation.",
                session.namespace
            )));
        }
        let namespace = if namespace.is_empty() { &session.namespace } else { namespace };
        Ok((resource, Key::new(resource.kind, namespace, name)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::connect::ServerPool;

    fn files(names: &[&Path]) -> Files {
        Files { filename: names.iter().map(|name| name.display().to_string()).collect(), recursive: false }
    }

    #[test]
    fn reads_directories_in_name_order_by_extension() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path();
        std::fs::create_dir(root.join("deep")).unwrap();
        for (name, text) in [
            ("b.yaml", "kind: B\n---\nkind: C\n"),
            ("a.json", "{\"kind\": \"A\"}"),
            ("skip.txt", "kind: X"),
            ("deep/d.yml", "kind: D"),
        ] {
            std::fs::write(root.join(name), text).unwrap();
        }
        let kinds = |recursive: bool| {
            let files = Files { recursive, ..files(&[root]) };
            files
                .documents("apply")
                .unwrap()
                .iter()
                .map(|document| str_at(&document.value, "/kind").to_owned())
                .collect::<String>()
        };
        assert_eq!(kinds(false), "ABC");
        assert_eq!(kinds(true), "ABCD");
    }

    #[test]
    fn rejects_missing_or_malformed_input() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, bytes: &[u8]| {
            let path = dir.path().join(name);
            std::fs::write(&path, bytes).unwrap();
            path
        };
        std::fs::create_dir(dir.path().join("none")).unwrap();
        for (path, expected) in [
            (dir.path().join("lost.yaml"), "does not exist"),
            (dir.path().join("none"), "recognized file extensions are [.json .yaml .yml]"),
            (write("empty.yaml", b""), "no objects passed to apply"),
            (write("bad.yaml", b"a: [b\n"), "error parsing"),
            (write("bytes.yaml", b"kind: \xff"), "line 1 is not UTF-8"),
            (write("big.yaml", format!("{{\"a\": \"{}\"}}", "x".repeat(3 << 20)).as_bytes()), "is too large"),
        ] {
            let failure = files(&[&path]).documents("apply").unwrap_err().text();
            assert!(failure.contains(expected), "{}: {failure}", path.display());
        }
        assert!(Files::default().documents("apply").is_err());
    }

    #[test]
    fn identifies_valid_documents_and_rejects_others() {
        let session = Session {
            servers: ServerPool::new(&[], Default::default(), None, Default::default()),
            namespace: "team".into(),
            namespace_given: true,
        };
        let identify = |value: Value| Document { value, source: "m.yaml".into() }.identify(&session);
        let (resource, key) =
            identify(serde_json::json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}})).unwrap();
        assert_eq!((resource.plural, key.path().as_str()), ("services", "team/web"));
        let (_, node) = identify(
            serde_json::json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "n", "namespace": "odd"}}),
        )
        .unwrap();
        assert_eq!(node.path(), "n");
        for (value, expected) in [
            (
                serde_json::json!({"apiVersion": "apps/v1", "kind": "Deploymnt", "metadata": {"name": "w"}}),
                "no matches for kind \"Deploymnt\" in version \"apps/v1\"",
            ),
            (
                serde_json::json!({"apiVersion": "v2", "kind": "Service"}),
                "no matches for kind \"Service\" in version \"v2\"",
            ),
            (serde_json::json!({"kind": "Service"}), "Object 'apiVersion' is missing"),
            (serde_json::json!({"apiVersion": "v1"}), "Object 'kind' is missing"),
            (
                serde_json::json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "p", "namespace": "other"}}),
                "does not match the namespace \"team\"",
            ),
        ] {
            let failure = identify(value).unwrap_err().text();
            assert!(failure.contains(expected), "{failure}");
        }
    }
}
