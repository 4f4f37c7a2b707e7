//! TLS bootstrap for a [`Cluster`], done as an operator would: the initial members get the CAs, and hosts that join
//! later get tokens.

use crate::cluster::Cluster;
use crate::hosts::Host;
use anyhow::{Context as _, ensure};
use data_encoding::BASE64;
use fairlead_proto::tls::{Credentials, Transport, client_config};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

impl Cluster {
    /// Creates the cluster's CAs and copies them to every initial member. Call this before starting any server.
    ///
    /// # Errors
    /// Fails if `fairlead cert init` fails, or if its output cannot be read or copied.
    pub fn with_certificates(mut self) -> anyhow::Result<Self> {
        let pki_dir = self.dir.join("made");
        let mut init = self.cli_command();
        let output = init.args(["cert", "init"]).arg(&pki_dir).stdout(Stdio::null()).output()?;
        ensure!(
            output.status.success(),
            "`fairlead cert init` failed: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        );
        for host in self.server_hosts() {
            let ca_dir = self.data_dir(host).join("pki/ca");
            fs::create_dir_all(&ca_dir)?;
            for file in ["client.pem", "peer.pem"] {
                fs::copy(pki_dir.join("ca").join(file), ca_dir.join(file)).with_context(|| file.to_owned())?;
            }
        }
        let admin = pki_dir.join("admin.yaml");
        self.transport = Transport::tls(client_config(&read_credentials(&admin)?)?);
        self.admin = Some(admin);
        Ok(self)
    }

    /// Saves the join token that `host` uses the next time it starts.
    ///
    /// # Errors
    /// Fails if the token file cannot be written.
    pub fn save_token(&self, host: Host, token: &str) -> anyhow::Result<()> {
        let path = self.token_path(host);
        fs::write(&path, token).with_context(|| path.display().to_string())
    }

    fn token_path(&self, host: Host) -> PathBuf {
        self.dir.join(host.name()).join("token")
    }

    /// Configures a server or agent command: `--insecure` in a plaintext cluster, otherwise the host's join token if it
    /// has one.
    pub(crate) fn configure_transport(&self, command: &mut Command, host: Host) {
        if self.admin.is_none() {
            command.arg("--insecure");
        } else if let Ok(token) = fs::read_to_string(self.token_path(host)) {
            command.env("FAIRLEAD_TOKEN", token.trim());
        }
    }
}

/// Reads the TLS credentials from the admin client configuration. The file is named `.yaml` but contains JSON.
fn read_credentials(admin: &Path) -> anyhow::Result<Credentials> {
    let config: Value = serde_json::from_slice(&fs::read(admin)?)?;
    let pem = |pointer: &str| {
        let data = config.pointer(pointer).and_then(Value::as_str).with_context(|| pointer.to_owned())?;
        anyhow::Ok(String::from_utf8(BASE64.decode(data.as_bytes())?)?)
    };
    Ok(Credentials {
        ca: pem("/clusters/0/cluster/certificate-authority-data")?,
        certificate: pem("/users/0/user/client-certificate-data")?,
        key: pem("/users/0/user/client-key-data")?,
    })
}
