//! Reads the client configuration (a file in kubeconfig format) and resolves which servers to use.
//!
//! In order of precedence: flags and environment variables, the client configuration, a running `fairlead dev`,
//! the files that `config_files` finds, loopback.
//!
//! Invariant: plaintext is used only if `--insecure` or the file's `insecure-plaintext` requests it.

use crate::client::bearer;
use crate::client::failure::Failure;
use crate::client::output::to_yaml_string;
use crate::options::read_small_file;
use data_encoding::BASE64;
use fairlead_proto::fs::AtomicFile;
use fairlead_proto::manifest::{self, ManifestError};
use fairlead_proto::tls::Credentials;
use fairlead_proto::token::UserToken;
use serde::Deserialize;
use serde_json::{Value, json};
use std::path::Path;

/// Server address used when none is configured.
const DEFAULT_SERVER: &str = "127.0.0.1:7400";

/// Where the agent of a host that has joined keeps its certificate by default.
const NODE_CERTIFICATE: &str = "/var/lib/fairlead/agent/node.pem";

/// The error of a command on a host where nothing has been set up.
const NO_CLUSTER: &str = "no cluster is set up on this host
  To create one:        sudo fairlead init
  To join one:          sudo fairlead join TOKEN
  To manage one:        fairlead config import FILE, or pass --config FILE
  To try Fairlead out:  fairlead dev run";

/// The client configuration: the subset of kubeconfig that the CLI reads.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct ClientConfig {
    /// Named clusters.
    pub clusters: Vec<NamedCluster>,
    /// Named contexts.
    pub contexts: Vec<NamedContext>,
    /// Named users.
    pub users: Vec<NamedUser>,
    /// Name of the context to use unless `--context` is given.
    pub current_context: String,
}

/// An entry in the `clusters` list.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct NamedCluster {
    /// Name, unique in the file.
    pub name: String,
    /// Connection settings for the cluster.
    pub cluster: Cluster,
}

/// The server addresses and TLS settings of a cluster.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Cluster {
    /// Comma-separated server URLs, each `https://host:port`.
    pub server: String,
    /// Path of a PEM file with the CAs that issue the server certificates.
    pub certificate_authority: String,
    /// The CAs as base64-encoded PEM. Takes precedence over `certificate_authority`.
    pub certificate_authority_data: String,
    /// The name that kubectl expects in the server's certificate, if not the one in the URL.
    pub tls_server_name: String,
    /// Connects without TLS. This field is a Fairlead extension to kubeconfig.
    pub insecure_plaintext: bool,
    /// What other programs, and [`add_grpc_servers`], have added.
    pub extensions: Vec<Value>,
}

/// The name of the cluster's extension that lists the gRPC addresses, in a file whose `server` is for kubectl.
const EXTENSION: &str = "fairlead.io/grpc";

impl Cluster {
    /// Returns the CAs in PEM format, or an empty string if there are none.
    pub(super) fn ca(&self) -> Result<String, Failure> {
        load_pem(&self.certificate_authority_data, &self.certificate_authority)
    }

    /// Returns the comma-separated addresses of the gRPC API.
    pub(super) fn grpc_servers(&self) -> &str {
        let ours = self.extensions.iter().find(|entry| entry["name"] == EXTENSION);
        ours.and_then(|entry| entry["extension"]["server"].as_str()).unwrap_or(&self.server)
    }
}

/// Makes a [`kubeconfig`] work with `fairlead` too.
pub fn add_grpc_servers(kubeconfig: &mut Value, servers: &[String]) {
    let extension = json!({"name": EXTENSION, "extension": {"server": servers.join(",")}});
    kubeconfig["clusters"][0]["cluster"]["extensions"] = json!([extension]);
}

/// An entry in the `users` list.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct NamedUser {
    /// Name, unique in the file.
    pub name: String,
    /// The user's credentials.
    pub user: User,
}

/// A user's credentials: a client certificate and key, or a bearer token.
#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct User {
    /// Path of the client certificate, in PEM format.
    pub client_certificate: String,
    /// The certificate as base64-encoded PEM. Takes precedence over `client_certificate`.
    pub client_certificate_data: String,
    /// Path of the private key, in PEM format.
    pub client_key: String,
    /// The key as base64-encoded PEM. Takes precedence over `client_key`.
    pub client_key_data: String,
    /// A bearer token.
    pub token: String,
    /// Path of a file with a bearer token. Takes precedence over `token`.
    #[serde(rename = "tokenFile")]
    pub token_file: String,
}

impl User {
    fn token(&self) -> Result<Option<UserToken>, Failure> {
        if !self.token_file.is_empty() {
            return bearer::read(Path::new(&self.token_file)).map(Some);
        }
        if self.token.is_empty() {
            return Ok(None);
        }
        let parsed = self.token.parse();
        parsed.map(Some).map_err(|error| Failure::local(format!("invalid token in the client configuration: {error}")))
    }
}

impl std::fmt::Debug for User {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("User")
    }
}

/// An entry in the `contexts` list.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct NamedContext {
    /// Name, unique in the file.
    pub name: String,
    /// The context's settings.
    pub context: Context,
}

/// A combination of a cluster, a user and a default namespace.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Context {
    /// Name of a cluster.
    pub cluster: String,
    /// Name of a user.
    pub user: String,
    /// Default namespace. Empty means `default`.
    pub namespace: String,
}

/// The servers, namespace and credentials that [`resolve`] selected for a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The `host:port` of each server, in the order to try.
    pub servers: Vec<String>,
    /// The effective namespace.
    pub namespace: String,
    /// True if the namespace was given on the command line. Manifests must then not name a different one.
    pub namespace_given: bool,
    /// The trusted CAs and the client certificate, or `None` for plaintext.
    pub credentials: Option<Credentials>,
    /// The bearer token, if any. Always `None` for plaintext.
    pub token: Option<UserToken>,
}

/// Values from flags and environment variables, which override the client configuration.
#[derive(Clone, Debug, Default)]
pub struct Overrides<'a> {
    /// The value of `--server`.
    pub servers: &'a [String],
    /// The value of `--insecure`.
    pub insecure: bool,
    /// The value of `--context`.
    pub context: Option<&'a str>,
    /// The value of `--namespace`.
    pub namespace: Option<&'a str>,
    /// The value of `--token-file`. If set, the context's user is ignored.
    pub token_file: Option<&'a Path>,
}

/// TLS credentials and an optional bearer token.
type ClientAuth = (Credentials, Option<UserToken>);

/// Combines the overrides with the client configuration into a [`Target`].
///
/// # Errors
/// Fails if the context, cluster or user does not exist, an address is malformed, a token would be sent in plaintext,
/// or there is no CA and plaintext was not requested.
pub fn resolve(overrides: &Overrides<'_>, file: Option<&ClientConfig>) -> Result<Target, Failure> {
    let is_configured = file.is_some() || !overrides.servers.is_empty();
    let empty = ClientConfig::default();
    let file = file.unwrap_or(&empty);
    let context = file.context(overrides.context)?;
    let namespace = overrides.namespace.map(str::to_owned).or_else(|| context.map(|context| context.namespace.clone()));
    let namespace = namespace
        .filter(|name| !name.is_empty())
        .unwrap_or_else(|| fairlead_proto::model::DEFAULT_NAMESPACE.to_owned());
    let cluster = context.map(|context| file.cluster(&context.cluster)).transpose()?;
    let (server_list, insecure) = match cluster {
        _ if !overrides.servers.is_empty() => (overrides.servers.join(","), overrides.insecure),
        Some(cluster) => (cluster.grpc_servers().to_owned(), overrides.insecure || cluster.insecure_plaintext),
        None => (DEFAULT_SERVER.to_owned(), overrides.insecure),
    };
    let servers = server_list
        .split(',')
        .map(str::trim)
        .filter(|server| !server.is_empty())
        .map(parse_address)
        .collect::<Result<Vec<_>, _>>()?;
    if servers.is_empty() {
        return Err(Failure::local(
            "no server address is configured; pass --server HOST:PORT or set `server` in the client configuration",
        ));
    }
    if insecure && overrides.token_file.is_some() {
        return Err(Failure::local(
            "a token is never sent in plaintext; --token-file cannot be combined with --insecure or \
                 insecure-plaintext",
        ));
    }
    let auth = match cluster.zip(context) {
        _ if insecure => None,
        Some((cluster, context)) => file.credentials(cluster, &context.user, overrides.token_file)?,
        None => None,
    };
    if !insecure && auth.is_none() {
        return Err(Failure::local(describe_missing_credentials(is_configured.then_some(servers.as_slice()))));
    }
    let (credentials, token) = auth.unzip();
    let token = token.flatten();
    Ok(Target { servers, namespace, namespace_given: overrides.namespace.is_some(), credentials, token })
}

/// Explains why a command has no CA. `servers` is `None` if the user has neither named one nor has a configuration.
fn describe_missing_credentials(servers: Option<&[String]>) -> String {
    if let Some(servers) = servers {
        return format!(
            "no client configuration with a CA certificate found for {}; import the file that you were given with \
             `fairlead config import FILE`, or pass --config FILE. For a server without TLS, pass --insecure",
            servers.join(",")
        );
    }
    // An agent that never joined leaves the directory too. Only root and the agent may look into that of a node.
    let is_node = Path::new(NODE_CERTIFICATE).try_exists().unwrap_or(true);
    let text = if is_node {
        "this host is a node, and you have no credentials for its cluster. Run this as root on a server, or import a file \
         from `fairlead user create` with `fairlead config import FILE`. Here, root can run `status`, `check` and `why`"
    } else {
        NO_CLUSTER
    };
    text.to_owned()
}

impl ClientConfig {
    pub(super) fn context(&self, requested: Option<&str>) -> Result<Option<&Context>, Failure> {
        let name = requested.unwrap_or(&self.current_context);
        if name.is_empty() {
            return Ok(None);
        }
        let found = self.contexts.iter().find(|entry| entry.name == name);
        found
            .map(|entry| Some(&entry.context))
            .ok_or_else(|| Failure::local(format!("context {name:?} does not exist")))
    }

    /// Loads the cluster's CA and the user's credentials. `token_file`, if given, replaces the user. Returns `None` if
    /// the cluster has no CA.
    fn credentials(
        &self,
        cluster: &Cluster,
        user: &str,
        token_file: Option<&Path>,
    ) -> Result<Option<ClientAuth>, Failure> {
        let ca = cluster.ca()?;
        if ca.is_empty() {
            return Ok(None);
        }
        if let Some(token_file) = token_file {
            return Ok(Some((Credentials { ca, ..Credentials::default() }, Some(bearer::read(token_file)?))));
        }
        let found = self.users.iter().find(|entry| entry.name == user).map(|entry| &entry.user);
        let Some(user) = found else {
            return Err(Failure::local(format!("user {user:?} does not exist in the client configuration")));
        };
        let certificate = load_pem(&user.client_certificate_data, &user.client_certificate)?;
        let key = load_pem(&user.client_key_data, &user.client_key)?;
        Ok(Some((Credentials { ca, certificate, key }, user.token()?)))
    }

    pub(super) fn cluster(&self, name: &str) -> Result<&Cluster, Failure> {
        let found = self.clusters.iter().find(|entry| entry.name == name);
        found
            .map(|entry| &entry.cluster)
            .ok_or_else(|| Failure::local(format!("cluster {name:?} does not exist in the client configuration")))
    }
}

/// Builds a kubeconfig for kubectl with one cluster at `url`, one user and one context.
#[must_use]
pub fn kubeconfig(url: &str, target: &Target) -> Value {
    let (mut cluster, mut user) = (json!({"server": url}), json!({}));
    if let Some(credentials) = &target.credentials {
        let encode = |pem: &str| Value::from(BASE64.encode(pem.as_bytes()));
        cluster["certificate-authority-data"] = encode(&credentials.ca);
        if !credentials.certificate.is_empty() {
            user = json!({"client-certificate-data": encode(&credentials.certificate), "client-key-data": encode(&credentials.key)});
        }
    }
    if let Some(token) = &target.token {
        user["token"] = token.to_string().into();
    }
    const NAME: &str = "fairlead";
    json!({
        "apiVersion": "v1", "kind": "Config",
        "clusters": [{"name": NAME, "cluster": cluster}],
        "users": [{"name": NAME, "user": user}],
        "contexts": [{"name": NAME, "context": {"cluster": NAME, "user": NAME, "namespace": target.namespace}}],
        "current-context": NAME,
    })
}

/// Extracts `host:port` from `host:port`, `https://host:port` or `http://host:port`.
pub(super) fn parse_address(text: &str) -> Result<String, Failure> {
    let host_port = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://")).unwrap_or(text);
    let host_port = host_port.trim_end_matches('/');
    let invalid = || Failure::local(format!("invalid server address {text:?}: expected HOST:PORT"));
    let (host, port) = host_port.rsplit_once(':').ok_or_else(invalid)?;
    let unbracketed_ipv6 = host.contains(':') && !(host.starts_with('[') && host.ends_with(']'));
    if host.is_empty() || unbracketed_ipv6 || host.contains(['/', '@', ' ']) || port.parse::<u16>().is_err() {
        return Err(invalid());
    }
    Ok(host_port.to_owned())
}

/// Reads a client configuration. Relative paths in it are resolved against the file's directory.
///
/// # Errors
/// Fails if the file cannot be read or is not a client configuration. The error names the path.
pub fn read(path: &Path) -> Result<ClientConfig, Failure> {
    let mut value = read_value(path)?;
    // kubectl writes an empty list as `users: null`.
    manifest::drop_nulls(&mut value);
    let mut config: ClientConfig =
        manifest::deserialize(&value).map_err(|error| invalid_config_error(path, &error.to_string()))?;
    let directory = path.parent().unwrap_or(Path::new("."));
    let resolve_path = |name: &mut String| {
        if !name.is_empty() {
            *name = directory.join(&*name).display().to_string();
        }
    };
    config.clusters.iter_mut().for_each(|entry| resolve_path(&mut entry.cluster.certificate_authority));
    for entry in &mut config.users {
        resolve_path(&mut entry.user.client_certificate);
        resolve_path(&mut entry.user.client_key);
        resolve_path(&mut entry.user.token_file);
    }
    Ok(config)
}

/// Returns the PEM text from base64 `data` or, if that is empty, from `file`. Returns an empty string if both are
/// empty.
fn load_pem(data: &str, file: &str) -> Result<String, Failure> {
    if !data.is_empty() {
        let decoded = BASE64.decode(data.trim().as_bytes()).ok().and_then(|bytes| String::from_utf8(bytes).ok());
        return decoded.ok_or_else(|| {
            Failure::local("a certificate or key in the client configuration is not valid base64-encoded PEM")
        });
    }
    if file.is_empty() {
        return Ok(String::new());
    }
    read_small_file(Path::new(file)).map_err(|error| Failure::local(format!("failed to read {file}: {error}")))
}

/// Reads a client configuration as untyped JSON, preserving the fields that other tools store in it.
///
/// # Errors
/// Fails if the file cannot be read, is too large or is not a YAML mapping. The error names the path.
pub fn read_value(path: &Path) -> Result<Value, Failure> {
    let text = read_small_file(path).map_err(|error| {
        Failure::local(format!("failed to read the client configuration {}: {error}", path.display()))
    })?;
    let mut documents = manifest::documents(&text).map_err(|error| match error {
        ManifestError::NotAnObject(_) => invalid_config_error(path, "the top level is not a mapping"),
        other => invalid_config_error(path, &other.to_string()),
    })?;
    if documents.len() > 1 {
        return Err(invalid_config_error(path, "the file has more than one YAML document"));
    }
    Ok(documents.pop().unwrap_or_else(|| json!({})))
}

fn invalid_config_error(path: &Path, problem: &str) -> Failure {
    Failure::local(format!("{} is not a valid client configuration: {problem}", path.display()))
}

/// Atomically writes a client configuration that only its owner can read.
///
/// # Errors
/// Fails if the file cannot be written. The error names the path.
pub fn write_value(path: &Path, value: &Value) -> Result<(), Failure> {
    let temporary = path.with_added_extension(format!("{}.new", std::process::id()));
    let new = AtomicFile::with_content(temporary, 0o600, to_yaml_string(value)?.as_bytes());
    new.and_then(|new| new.commit(path)).map(drop).map_err(|error| {
        Failure::local(format!("failed to write the client configuration {}: {error}", path.display()))
    })
}

/// Builds a client configuration with one context, `dev`, that connects to `servers` in plaintext.
pub fn dev_config(servers: &[String]) -> Value {
    let urls: Vec<String> = servers.iter().map(|server| format!("http://{server}")).collect();
    json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "dev", "cluster": {"server": urls.join(","), "insecure-plaintext": true}}],
        "contexts": [{"name": "dev", "context": {"cluster": "dev", "user": "dev", "namespace": "default"}}],
        "users": [{"name": "dev", "user": {}}],
        "current-context": "dev",
    })
}

/// Returns the configuration of a running `fairlead dev`, if there is one.
pub fn running_dev_config() -> Option<ClientConfig> {
    let instance = crate::dev_discovery::find()?;
    serde_json::from_value(dev_config(&[instance.server.to_string()])).ok()
}

/// Returns true if a file is meant as a client configuration.
///
/// The name decides for a file that cannot be opened: it may be another user's, or relative to another directory.
pub fn is_client_config(path: &Path) -> bool {
    // Only regular files are opened here: a pipe can be read only once.
    if !path.is_file() || std::fs::File::open(path).is_err() {
        return path
            .extension()
            .is_some_and(|extension| ["yaml", "yml", "json", "kubeconfig"].iter().any(|known| extension == *known));
    }
    read_value(path).is_ok_and(|value| value["kind"] == "Config" || value.get("clusters").is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = "apiVersion: v1\nkind: Config\nclusters:\n- name: a\n  cluster:\n    server: http://h1:7400,http://h2:7400\n    insecure-plaintext: true\n- name: b\n  cluster: {server: 'http://h3:7400'}\ncontexts:\n- {name: one, context: {cluster: a, namespace: team}}\n- {name: two, context: {cluster: b}}\n- {name: lost, context: {cluster: none}}\ncurrent-context: one\n";

    fn file() -> ClientConfig {
        serde_saphyr::from_str(FILE).unwrap()
    }

    #[test]
    fn flags_override_context_and_context_overrides_default() {
        let insecure_only = Overrides { insecure: true, ..Overrides::default() };
        let target = resolve(&insecure_only, None).unwrap();
        assert_eq!(
            (target.servers.as_slice(), target.namespace.as_str()),
            (["127.0.0.1:7400".to_owned()].as_slice(), "default")
        );
        let target = resolve(&Overrides::default(), Some(&file())).unwrap();
        assert_eq!(
            (target.servers.join(","), target.namespace.as_str(), target.namespace_given),
            ("h1:7400,h2:7400".into(), "team", false)
        );
        let servers = ["h9:1".to_owned(), "http://[::1]:2/".to_owned()];
        let overrides = Overrides { servers: &servers, insecure: true, namespace: Some("x"), ..Overrides::default() };
        let target = resolve(&overrides, Some(&file())).unwrap();
        assert_eq!(
            (target.servers.join(","), target.namespace.as_str(), target.namespace_given),
            ("h9:1,[::1]:2".into(), "x", true)
        );
    }

    #[test]
    fn error_without_any_set_up_is_not_about_tls() {
        let message = resolve(&Overrides::default(), None).unwrap_err().text();
        assert!(!message.contains("--insecure") && !message.contains("certificate"), "{message}");
        assert!(message.contains("fairlead config import FILE"), "{message}");
    }

    #[test]
    fn plaintext_requires_opt_in() {
        let second_context = Overrides { context: Some("two"), ..Overrides::default() };
        let message = resolve(&second_context, Some(&file())).unwrap_err().text();
        assert!(message.contains("--insecure") && message.contains("h3:7400"), "{message}");
        assert!(resolve(&Overrides { insecure: true, ..second_context }, Some(&file())).is_ok());
        // `insecure-plaintext` applies only to the servers that the file lists.
        let servers = ["h9:1".to_owned()];
        assert!(resolve(&Overrides { servers: &servers, ..Overrides::default() }, Some(&file())).is_err());
    }

    const SECURE: &str = "clusters:\n- name: a\n  cluster: {server: 'https://h1:7400', certificate-authority: ca.pem}\n- name: p\n  cluster: {server: 'http://h2:7400', insecure-plaintext: true}\ncontexts:\n- {name: cert, context: {cluster: a, user: cert}}\n- {name: token, context: {cluster: a, user: token}}\n- {name: file, context: {cluster: a, user: file}}\n- {name: bad, context: {cluster: a, user: bad}}\n- {name: lost, context: {cluster: a, user: none}}\n- {name: plain, context: {cluster: p, user: token}}\nusers:\n- {name: cert, user: {client-certificate: own.pem, client-key: own.pem}}\n- {name: token, user: {token: flu1.0000000001.0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f}}\n- {name: file, user: {tokenFile: own.token, token: ignored}}\n- {name: bad, user: {token: hunter2}}\n";

    #[test]
    fn token_comes_from_flag_or_config_and_requires_tls() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("client.yaml");
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).unwrap();
        write("client.yaml", SECURE);
        write("ca.pem", "CA");
        write("own.pem", "OWN");
        write("own.token", "flu1.0000000002.0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f\n");
        write("flag.token", "flu1.0000000003.0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f\n");
        let (file, flag) = (read(&path).unwrap(), dir.path().join("flag.token"));
        let target = |context: &str, flag: Option<&Path>, insecure: bool| {
            let overrides = Overrides { context: Some(context), token_file: flag, insecure, ..Overrides::default() };
            let target = resolve(&overrides, Some(&file)).map_err(|failure| failure.text())?;
            let credentials = target.credentials.unwrap_or_default();
            Ok::<_, String>((credentials.ca, credentials.certificate, target.token.map(|token| token.id)))
        };
        let expected = |ca: &str, certificate: &str, id: Option<&str>| {
            Ok((ca.to_owned(), certificate.to_owned(), id.map(str::to_owned)))
        };
        assert_eq!(target("cert", None, false), expected("CA", "OWN", None));
        assert_eq!(target("token", None, false), expected("CA", "", Some("0000000001")));
        assert_eq!(target("file", None, false), expected("CA", "", Some("0000000002")));
        // `--token-file` overrides the context's user, including its certificate.
        for context in ["cert", "token", "file", "bad", "lost"] {
            assert_eq!(target(context, Some(&flag), false), expected("CA", "", Some("0000000003")), "{context}");
        }
        assert_eq!(target("plain", None, false), expected("", "", None));
        assert_eq!(target("token", None, true), expected("", "", None));
        for (context, insecure) in [("plain", false), ("token", true)] {
            let message = target(context, Some(&flag), insecure).unwrap_err();
            assert!(message.contains("never sent in plaintext"), "{message}");
        }
        let message = target("bad", None, false).unwrap_err();
        assert!(message.contains("invalid user token") && !message.contains("hunter2"), "{message}");
        // A token alone provides no CA with which to verify the server.
        let servers = ["h9:1".to_owned()];
        let overrides = Overrides { servers: &servers, token_file: Some(&flag), ..Overrides::default() };
        assert!(resolve(&overrides, None).unwrap_err().text().contains("no client configuration with a CA"));
    }

    #[test]
    fn rejects_unknown_names_and_malformed_addresses() {
        for (overrides, expected) in [
            (
                Overrides { context: Some("none"), insecure: true, ..Overrides::default() },
                "context \"none\" does not exist",
            ),
            (
                Overrides { context: Some("lost"), insecure: true, ..Overrides::default() },
                "cluster \"none\" does not exist",
            ),
        ] {
            assert!(resolve(&overrides, Some(&file())).unwrap_err().text().contains(expected));
        }
        for server in ["ftp://h:1", "h", "h:x", "h:70000", ":1", "::1:7400", "a b:1", "http://h/x:1"] {
            let servers = [server.to_owned()];
            assert!(
                resolve(&Overrides { servers: &servers, insecure: true, ..Overrides::default() }, None).is_err(),
                "{server}"
            );
        }
    }

    #[test]
    fn client_configurations_are_distinguished_from_settings_files() {
        let dir = tempfile::tempdir().unwrap();
        let json = dev_config(&[]).to_string();
        for (name, content, expected) in [
            ("admin.yaml", Some(FILE), true),
            ("no-extension", Some(SECURE), true),
            ("client.json", Some(json.as_str()), true),
            ("missing.yaml", None, true),
            ("agent.toml", Some("server = [\"h1:7400\"]\n"), false),
            ("toml.yaml", Some("name = \"clusters: n1\"\n"), false),
            ("settings.yaml", Some("name: n1\n"), false),
            ("broken.toml", Some("name = \n"), false),
            ("empty.toml", Some(""), false),
            ("missing.toml", None, false),
        ] {
            let path = dir.path().join(name);
            content.inspect(|content| std::fs::write(&path, content).unwrap());
            assert_eq!(is_client_config(&path), expected, "{name}");
        }
    }

    #[test]
    fn dev_config_round_trips_and_invalid_files_fail() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("client.yaml");
        assert!(read(&path).unwrap_err().text().contains("client.yaml"));
        write_value(&path, &dev_config(&["127.0.0.1:7400".to_owned(), "127.0.0.1:7500".to_owned()])).unwrap();
        let target = resolve(&Overrides::default(), Some(&read(&path).unwrap())).unwrap();
        assert_eq!(target.servers, ["127.0.0.1:7400", "127.0.0.1:7500"]);
        std::fs::write(&path, "clusters: null\ncontexts: null\nusers:\n- name: a\n  user:\n").unwrap();
        assert_eq!(read(&path).unwrap().users[0].name, "a");
        std::fs::write(&path, "users:\n- user: flu1.secret\n").unwrap();
        assert!(read(&path).unwrap_err().text().contains("configuration: users[0].user: must be a mapping"));
        std::fs::write(&path, "- 1\n").unwrap();
        assert!(read(&path).unwrap_err().text().contains("not a mapping"));
        std::fs::write(&path, "a: [\n").unwrap();
        assert!(read(&path).is_err());
        std::fs::write(&path, format!("a: {}{}\n", "[".repeat(70), "]".repeat(70))).unwrap();
        let message = read(&path).unwrap_err().text();
        assert!(message.contains("nested deeper than 64 levels") && !message.contains("budget"), "{message}");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "a temporary file was left behind");
    }
}
