//! A member's certificate files, stored under `pki` in its data directory and readable only by their owner.
//!
//! A certificate and its key share one file, so that a crash cannot leave them mismatched. Every file is written
//! atomically.

use crate::pki::Purpose;
use fairlead_proto::fs::write_private;
use fairlead_proto::internal::v1::Authority;
use fairlead_proto::tls::Credentials;
use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::pki::files::*;

/// Maximum number of bytes read from a file.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// A member's `pki` directory.
#[derive(Clone, Debug)]
pub struct PkiDir(PathBuf);

impl PkiDir {
    /// Opens the `pki` directory in `data_dir`, creating it if necessary, and restricts `data_dir` to its owner.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or the permissions cannot be set. The error includes the path.
    pub fn open(data_dir: &Path) -> io::Result<Self> {
        let dir = Self(data_dir.join("pki"));
        let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir.ca_dir());
        created.map_err(|error| with_path(&dir.0, &error))?;
        // The database in the data directory contains the CA keys.
        let private = std::fs::Permissions::from_mode(0o700);
        std::fs::set_permissions(data_dir, private).map_err(|error| with_path(data_dir, &error))?;
        Ok(dir)
    }

    /// Returns the directory for the bootstrap CAs, which stay there until the replicated state contains them.
    #[must_use]
    pub fn ca_dir(&self) -> PathBuf {
        self.0.join("ca")
    }

    /// Loads the credentials for `purpose`, or returns `None` if there are none yet.
    ///
    /// # Errors
    /// Fails if a file cannot be read.
    pub fn credentials(&self, purpose: Purpose) -> io::Result<Option<Credentials>> {
        let (Some(pem), Some(ca)) = (read(&self.certificate_path(purpose))?, read(&self.ca_bundle_path(purpose))?)
        else {
            return Ok(None);
        };
        Ok(Some(Credentials { ca, certificate: pem.clone(), key: pem }))
    }

    /// Saves the credentials for `purpose`.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn save_credentials(&self, purpose: Purpose, credentials: &Credentials) -> io::Result<()> {
        write_private(&self.ca_bundle_path(purpose), &credentials.ca)?;
        let combined_pem = if credentials.certificate == credentials.key {
            credentials.key.clone()
        } else {
            format!("{}{}", credentials.certificate, credentials.key)
        };
        write_private(&self.certificate_path(purpose), &combined_pem)
    }

    /// Loads the bootstrap CA for `purpose`, or returns `None` if there is none.
    ///
    /// # Errors
    /// Fails if the file cannot be read or has no private key.
    pub fn authority(&self, purpose: Purpose) -> io::Result<Option<Authority>> {
        let path = self.ca_dir().join(format!("{}.pem", purpose.name()));
        let Some(text) = read(&path)? else { return Ok(None) };
        let key_start = text.find("-----BEGIN PRIVATE KEY-----");
        let (certificate, key) = key_start.map(|key_start| text.split_at(key_start)).ok_or_else(|| {
            io::Error::new(ErrorKind::InvalidData, format!("{}: the CA file contains no private key", path.display()))
        })?;
        Ok(Some(Authority {
            purpose: purpose.name().to_owned(),
            generation: 1,
            certificate_pem: certificate.to_owned(),
            key_pem: key.to_owned(),
            ..Authority::default()
        }))
    }

    /// Saves a bootstrap CA.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save_authority(&self, authority: &Authority) -> io::Result<()> {
        let path = self.ca_dir().join(format!("{}.pem", authority.purpose));
        write_private(&path, &format!("{}{}", authority.certificate_pem, authority.key_pem))
    }

    /// Removes the bootstrap CAs. Called once the replicated state contains them.
    ///
    /// # Errors
    /// Fails if a file cannot be removed.
    pub fn remove_authorities(&self) -> io::Result<()> {
        for purpose in Purpose::ALL {
            match std::fs::remove_file(self.ca_dir().join(format!("{}.pem", purpose.name()))) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    fn certificate_path(&self, purpose: Purpose) -> PathBuf {
        self.0.join(match purpose {
            Purpose::Peer => "peer.pem",
            Purpose::Client => "server.pem",
        })
    }

    fn ca_bundle_path(&self, purpose: Purpose) -> PathBuf {
        self.0.join(format!("{}-ca.pem", purpose.name()))
    }
}

fn read(path: &Path) -> io::Result<Option<String>> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(with_path(path, &error)),
    };
    let mut text = String::new();
    file.take(MAX_FILE_BYTES).read_to_string(&mut text).map_err(|error| with_path(path, &error))?;
    Ok(Some(text))
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
