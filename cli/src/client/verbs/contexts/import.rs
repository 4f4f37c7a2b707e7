//! `config import`: adds the contexts of a file to the user's client configuration.
//!
//! Invariants:
//! - An entry is replaced only by credentials of the same user for the same cluster, and never by older ones.
//! - Only addresses, certificates, keys and tokens are copied. A command that the file tells kubectl to run is not.
//! - The current context changes only if there was none.

use crate::client::config::{self, ClientConfig, Overrides, Target};
use crate::client::config_files::{self, is_fairlead, selected_cluster, share_a_ca};
use crate::client::failure::Failure;
use crate::client::installation::layout::GRPC_PORT;
use crate::client::output::print;
use crate::client::verbs::kubeconfig::{DEFAULT_HTTPS_PORT, default_url};
use crate::console::escape_line;
use crate::options::GlobalOptions;
use clap::Args;
use fairlead_proto::model::DEFAULT_NAMESPACE;
use fairlead_proto::tls::{self, Validity};
use fairlead_server::pki::Identity;
use serde_json::{Value, json};
use std::fs::{DirBuilder, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The lists of a client configuration. An imported context has an entry with its name in each.
const LISTS: [&str; 3] = ["clusters", "users", "contexts"];
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Flags of `config import`.
#[derive(Args, Debug)]
pub struct ImportArgs {
    /// File from `fairlead user create` or `fairlead kubeconfig`, or - for standard input
    file: PathBuf,
    /// Name of the new context [default: USER@SERVER]
    #[allow(rustdoc::broken_intra_doc_links, reason = "the brackets are part of the help")]
    #[arg(long, value_parser = parse_name)]
    name: Option<String>,
}

/// Runs `config import`.
pub(super) fn run(global: &GlobalOptions, args: &ImportArgs) -> Result<(), Failure> {
    let source = if args.file == Path::new("-") { Path::new("/dev/stdin") } else { &args.file };
    let imports = select(&config::read(source)?, global.context.as_deref()).map_err(|failure| {
        Failure::local(format!("cannot import {}: {}", args.file.display(), failure.text_without_prefix()))
    })?;
    if imports.len() > 1 && args.name.is_some() {
        return Err(Failure::local("the file has several contexts; choose the one to name with --context"));
    }
    // The variable often names a file that is not the user's to change, such as admin.yaml.
    let named = global.config.clone().filter(|_| !global.config_from_env);
    let path = named.clone().or_else(config_files::own_path);
    let path =
        path.ok_or_else(|| Failure::local("you have no home directory; name the file to write with --config"))?;
    // A link, as into a repository of dotfiles, stays one.
    let path = path.canonicalize().unwrap_or(path);
    let _lock = lock_directory_of(&path)?;

    let (mut known, before) =
        if path.exists() { (config::read(&path)?, config::read_value(&path)?) } else { Default::default() };
    let mut document = if before.is_object() { before.clone() } else { json!({"apiVersion": "v1", "kind": "Config"}) };
    let (mut lines, mut first_name) = (Vec::new(), None);
    for import in &imports {
        let name = import.choose_name(&known, args.name.as_deref())?;
        let outcome = import.store(&mut document, &name);
        lines.push(format!("Context {name:?} {outcome} {}.", path.display()));
        let added: ClientConfig = serde_json::from_value(import.to_document(&name)).unwrap_or_default();
        known.clusters.extend(added.clusters);
        known.contexts.extend(added.contexts);
        known.users.extend(added.users);
        if selected_cluster(&known, None).is_none() {
            known.current_context.clone_from(&name);
            document["current-context"] = name.as_str().into();
        }
        first_name.get_or_insert(name);
    }
    if document != before {
        config::write_value(&path, &document)?;
    }
    if let Some(name) = first_name.filter(|_| named.is_none()) {
        lines.push(describe_use(global, &known.current_context, &name));
    }
    print(&lines.iter().map(|line| format!("{}\n", escape_line(line))).collect::<String>())
}

/// Says how to use the context `name` of the user's own file.
fn describe_use(global: &GlobalOptions, current: &str, name: &str) -> String {
    let is_default = config_files::find(None).ok().flatten().is_some_and(|file| file.current_context == name);
    if global.config_from_env {
        format!("FAIRLEAD_CONFIG takes precedence; unset it, and pass --context {name}.")
    } else if current != name {
        format!("The current context is still {current:?}; switch with `fairlead config use-context {name}`.")
    } else if is_default {
        "It is the current context; try `fairlead get services`.".to_owned()
    } else {
        format!("This host's cluster or KUBECONFIG takes precedence; pass --context {name}.")
    }
}

/// Returns the Fairlead contexts of `file`, the current one first, or only the `chosen` one.
fn select(file: &ClientConfig, chosen: Option<&str>) -> Result<Vec<Import>, Failure> {
    let mut names: Vec<&str> = file.contexts.iter().map(|entry| entry.name.as_str()).collect();
    if let Some(chosen) = chosen {
        file.context(Some(chosen))?;
        names = vec![chosen];
    }
    if names.is_empty() {
        return Err(Failure::local("it has no context; ask for a file from `fairlead user create`"));
    }
    names.sort_by_key(|name| *name != file.current_context);
    let mut imports = Vec::new();
    for name in names {
        let cluster = file.cluster(file.context(Some(name))?.map_or("", |context| &context.cluster))?;
        if is_fairlead(cluster) {
            imports.push(Import::read(file, name)?.require_usable()?);
        } else if imports.is_empty() && file.contexts.len() == 1 {
            // A damaged CA is likelier then than a Kubernetes cluster.
            cluster.ca()?;
        }
    }
    if imports.is_empty() {
        return Err(Failure::local(
            "it has no Fairlead cluster's CA. A kubeconfig for Kubernetes is of no use here; ask for a file from \
             `fairlead user create`",
        ));
    }
    Ok(imports)
}

/// One context, with everything that it refers to.
struct Import {
    target: Target,
    /// What kubectl connects to, and the name that it expects there.
    url: String,
    tls_server_name: String,
}

impl Import {
    fn read(file: &ClientConfig, name: &str) -> Result<Self, Failure> {
        let mut target = config::resolve(&Overrides { context: Some(name), ..Overrides::default() }, Some(file))?;
        let cluster = selected_cluster(file, Some(name)).cloned().unwrap_or_default();
        let names_both_apis = cluster.grpc_servers() != cluster.server;
        // A kubeconfig of an early release has only kubectl's port.
        for server in target.servers.iter_mut().filter(|_| !names_both_apis) {
            if let Some(host) = server.strip_suffix(&format!(":{DEFAULT_HTTPS_PORT}")) {
                *server = format!("{host}:{GRPC_PORT}");
            }
        }
        let url = if names_both_apis { cluster.server } else { default_url(&target)? };
        Ok(Self { target, url, tls_server_name: cluster.tls_server_name })
    }

    fn require_usable(self) -> Result<Self, Failure> {
        let Some(credentials) = &self.target.credentials else { return Ok(self) };
        if credentials.certificate.is_empty() && self.target.token.is_none() {
            return Err(Failure::local("it has neither a certificate nor a token; it may have been cut off"));
        }
        tls::client_config(credentials)
            .map_err(|error| Failure::local(format!("its certificate or key is damaged or missing: {error}")))?;
        if self.validity().is_some_and(|validity| validity.not_after < jiff::Timestamp::now().as_second()) {
            return Err(Failure::local("its certificate has expired; ask for a new file from `fairlead user create`"));
        }
        Ok(self)
    }

    fn validity(&self) -> Option<Validity> {
        Validity::of(&self.target.credentials.as_ref()?.certificate)
    }

    /// Returns the user's name. A token does not tell it, so its ID stands in.
    fn user(&self) -> String {
        let pem = self.target.credentials.as_ref().map_or("", |credentials| &credentials.certificate);
        let chain = tls::parse_certificates(pem, "the certificate").unwrap_or_default();
        match (chain.first(), &self.target.token) {
            (Some(certificate), _) => Identity::from_certificate(certificate).username(),
            (None, Some(token)) => format!("token-{}", token.id),
            (None, None) => "insecure".to_owned(),
        }
    }

    fn has_same_user_and_cluster(&self, other: &Self) -> bool {
        let is_same_cluster = match (&self.target.credentials, &other.target.credentials) {
            (Some(own), Some(other)) => share_a_ca(&own.ca, &other.ca),
            (None, None) => self.target.servers == other.target.servers,
            _ => false,
        };
        is_same_cluster && self.user() == other.user()
    }

    /// Returns the name of the `known` context that this one renews, or a name that is free.
    fn choose_name(&self, known: &ClientConfig, wanted: Option<&str>) -> Result<String, Failure> {
        for entry in known.contexts.iter().filter(|entry| wanted.is_none_or(|name| name == entry.name)) {
            let has_own_entries = entry.context.cluster == entry.name && entry.context.user == entry.name;
            let former = Self::read(known, &entry.name).ok();
            let Some(former) = former.filter(|former| has_own_entries && former.has_same_user_and_cluster(self)) else {
                continue;
            };
            let issued = |import: &Self| import.validity().map(|validity| validity.not_before);
            if issued(&former) > issued(self) {
                return Err(Failure::local(format!(
                    "context {:?} has a newer certificate than this file, so nothing was changed; to keep both, pass \
                     another --name",
                    entry.name
                )));
            }
            return Ok(entry.name.clone());
        }
        let is_taken = |name: &str| {
            known.contexts.iter().any(|entry| entry.name == name)
                || known.clusters.iter().any(|entry| entry.name == name)
                || known.users.iter().any(|entry| entry.name == name)
        };
        if let Some(name) = wanted {
            let message = format!("the name {name:?} belongs to another user or cluster; choose another --name");
            return if is_taken(name) { Err(Failure::local(message)) } else { Ok(name.to_owned()) };
        }
        let host = self.target.servers.first().and_then(|server| server.rsplit_once(':')).unwrap_or_default().0;
        let base: String = format!("{}@{host}", self.user()).chars().filter(|it| is_name_character(*it)).collect();
        let numbered = (2..=u32::MAX).map(|number| format!("{base}-{number}"));
        Ok(std::iter::once(base.clone()).chain(numbered).find(|name| !is_taken(name)).unwrap_or_default())
    }

    /// Returns a client configuration with only this context. It works with kubectl too.
    fn to_document(&self, name: &str) -> Value {
        let mut document = config::kubeconfig(&self.url, &self.target);
        config::add_grpc_servers(&mut document, &self.target.servers);
        let cluster = &mut document["clusters"][0]["cluster"];
        if !self.tls_server_name.is_empty() {
            cluster["tls-server-name"] = self.tls_server_name.as_str().into();
        }
        if self.target.credentials.is_none() {
            cluster["insecure-plaintext"] = true.into();
        }
        for list in LISTS {
            document[list][0]["name"] = name.into();
        }
        document["contexts"][0]["context"] = json!({"cluster": name, "user": name, "namespace": self.target.namespace});
        document
    }

    /// Puts this context into `document` under `name`, and returns the words for what that has done.
    fn store(&self, document: &mut Value, name: &str) -> &'static str {
        let (own, before) = (self.to_document(name), document.clone());
        let mut is_new = false;
        for list in LISTS {
            let mut entries = document[list].as_array().cloned().unwrap_or_default();
            match entries.iter_mut().find(|entry| entry["name"] == name) {
                Some(entry) => renew(entry, &own[list][0]),
                None => {
                    entries.push(own[list][0].clone());
                    is_new = true;
                }
            }
            document[list] = entries.into();
        }
        match is_new {
            true => "was added to",
            false if *document == before => "is already in",
            false => "was updated in",
        }
    }
}

/// Renews an entry of one of the [`LISTS`]. What the user has chosen since stays, such as a namespace or a proxy.
fn renew(entry: &mut Value, new: &Value) {
    if let Some(user) = new.get("user") {
        entry["user"] = user.clone();
    }
    if new.get("context").is_some() && entry["context"]["namespace"] == DEFAULT_NAMESPACE {
        entry["context"]["namespace"] = new["context"]["namespace"].clone();
    }
    let cluster = entry.get_mut("cluster").and_then(Value::as_object_mut);
    if let (Some(cluster), Some(fields)) = (cluster, new["cluster"].as_object()) {
        // kubectl refuses a path beside the data.
        cluster.remove("certificate-authority");
        cluster.extend(fields.clone());
    }
}

/// Creates the directory of `path`, and keeps other imports from writing there until the result is dropped.
fn lock_directory_of(path: &Path) -> Result<File, Failure> {
    let directory = path.parent().filter(|parent| !parent.is_empty()).unwrap_or(Path::new("."));
    let opened = DirBuilder::new().recursive(true).mode(0o700).create(directory).and_then(|()| File::open(directory));
    let file = opened.map_err(|error| Failure::local(format!("failed to create {}: {error}", directory.display())))?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    // Any other error is of a file system without locks, where the import should still work.
    while matches!(file.try_lock(), Err(std::fs::TryLockError::WouldBlock)) {
        if Instant::now() >= deadline {
            return Err(Failure::local(format!("another command is writing to {}; try again", directory.display())));
        }
        std::thread::sleep(LOCK_POLL_INTERVAL);
    }
    Ok(file)
}

/// These characters need no quotes in a shell.
fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || "-_.@+:".contains(character)
}

fn parse_name(text: &str) -> Result<String, &'static str> {
    let is_valid = !text.is_empty() && text.chars().all(is_name_character);
    if is_valid { Ok(text.to_owned()) } else { Err("must consist of letters, digits and - _ . @ + :") }
}
