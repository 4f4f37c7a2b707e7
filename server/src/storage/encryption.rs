//! Encrypts and decrypts backups in the [age](https://age-encryption.org/v1) format, as streams.
//!
//! Invariant: an error never shows a key or a line of a key file, which may be secret.

use age::armor::ArmoredReader;
use age::secrecy::ExposeSecret as _;
use age::stream::StreamWriter;
use age::{DecryptError, Decryptor, EncryptError, Encryptor, pq, x25519};
use age_core::format::{FileKey, Stanza};
use std::cell::OnceCell;
use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// How the binary and the ASCII-armored form of an age file start.
const MAGICS: [&[u8]; 2] = [b"age-encryption.org/", b"-----BEGIN AGE ENCRYPTED FILE-----"];
/// Maximum size of a recipients or identity file.
const MAX_KEY_FILE_BYTES: u64 = 1024 * 1024;

type SharedRecipient = Arc<dyn age::Recipient + Send + Sync>;
type BoxedIdentity = Box<dyn age::Identity + Send + Sync>;

/// The public keys that a backup is encrypted to. There is at least one.
#[derive(Clone)]
pub struct Recipients(Vec<SharedRecipient>);

impl std::fmt::Debug for Recipients {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Recipients({})", self.0.len())
    }
}

impl Recipients {
    /// Parses `keys`, and `files` with one key per line. Returns `None` if both lists are empty.
    ///
    /// # Errors
    /// Fails if a key is invalid, a file is unreadable or has no key, or age cannot combine the keys.
    pub fn load(keys: &[String], files: &[PathBuf]) -> io::Result<Option<Self>> {
        let mut recipients = Vec::new();
        for (number, key) in (1..).zip(keys) {
            let parsed = parse_recipient(key.trim());
            recipients.push(parsed.map_err(|problem| invalid(format!("recipient {number} {problem}")))?);
        }
        for file in files {
            recipients.extend(read_key_file("recipients", file, parse_recipient)?);
        }
        if recipients.is_empty() {
            return Ok(None);
        }
        let recipients = Self(recipients);
        // The age crate panics on a key of low order, to which nothing can be encrypted.
        let trial = std::panic::catch_unwind(AssertUnwindSafe(|| recipients.encrypt(io::sink()).map(drop)));
        trial.map_err(|_| invalid("a recipient is not a usable age public key; create one with age-keygen"))??;
        Ok(Some(recipients))
    }

    /// Starts an encrypted file in `output`. Also returns identities that open only this file, so that the caller can
    /// verify what it wrote without a recipient's private key.
    ///
    /// # Errors
    /// Fails if age cannot combine the keys, or the header cannot be written.
    pub fn encrypt<W: Write>(&self, output: W) -> io::Result<(EncryptingWriter<W>, Identities)> {
        let file_key = OnceCell::new();
        let recorders: Vec<_> =
            self.0.iter().map(|recipient| KeyRecorder { recipient: recipient.as_ref(), file_key: &file_key }).collect();
        let encryptor = Encryptor::with_recipients(recorders.iter().map(|recorder| recorder as &dyn age::Recipient));
        let encryptor = encryptor.map_err(|error| match error {
            EncryptError::IncompatibleRecipients { .. } => {
                invalid("post-quantum recipients (age1pq1…) cannot be combined with other recipients")
            }
            other => invalid(other.to_string()),
        })?;
        let identity = file_key.into_inner().map(|key| Box::new(KnownKey(key)) as BoxedIdentity);
        Ok((EncryptingWriter(encryptor.wrap_output(output)?), Identities(identity.into_iter().collect())))
    }
}

/// Encrypts what is written to it. The file is complete only after [`Self::finish`].
pub struct EncryptingWriter<W>(StreamWriter<W>);

impl<W: Write> EncryptingWriter<W> {
    /// Writes the last chunk.
    ///
    /// # Errors
    /// Returns any I/O error from the output.
    pub fn finish(self) -> io::Result<()> {
        self.0.finish()?.flush()
    }
}

impl<W: Write> Write for EncryptingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// The private keys with which to open backups. The default has none, and opens only unencrypted files.
#[derive(Default)]
pub struct Identities(Vec<BoxedIdentity>);

impl Identities {
    /// Reads identity files, such as those that `age-keygen` writes.
    ///
    /// # Errors
    /// Fails if a file is unreadable, has no key or has an invalid one.
    pub fn load(files: &[PathBuf]) -> io::Result<Self> {
        let mut identities = Vec::new();
        for file in files {
            identities.extend(read_key_file("identity", file, parse_identity)?);
        }
        Ok(Self(identities))
    }

    /// Opens `path` for reading, and decrypts it if it is encrypted.
    pub(super) fn open(&self, path: &Path) -> io::Result<Box<dyn Read>> {
        let mut file = BufReader::new(File::open(path)?);
        if !has_age_magic(file.fill_buf()?) {
            return Ok(Box::new(file));
        }
        let decryptor = Decryptor::new_buffered(ArmoredReader::new(file)).map_err(decryption_error)?;
        if decryptor.is_scrypt() {
            return Err(invalid("the snapshot is encrypted with a passphrase; decrypt it with `age --decrypt` first"));
        }
        if self.0.is_empty() {
            return Err(invalid("the snapshot is encrypted; pass --identity FILE with a recipient's private key"));
        }
        let identities = self.0.iter().map(|identity| identity.as_ref() as &dyn age::Identity);
        Ok(Box::new(Plaintext(decryptor.decrypt(identities).map_err(decryption_error)?)))
    }
}

/// Returns whether the file at `path` is encrypted with age.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn is_encrypted(path: &Path) -> io::Result<bool> {
    Ok(has_age_magic(BufReader::new(File::open(path)?).fill_buf()?))
}

fn has_age_magic(start: &[u8]) -> bool {
    MAGICS.iter().any(|magic| start.starts_with(magic))
}

/// A decrypting reader whose errors say what is wrong with the file.
struct Plaintext<R>(R);

impl<R: Read> Read for Plaintext<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).map_err(|error| decryption_error(DecryptError::Io(error)))
    }
}

fn decryption_error(error: DecryptError) -> io::Error {
    match error {
        DecryptError::Io(error) if error.raw_os_error().is_some() => error,
        DecryptError::NoMatchingKeys => invalid("the snapshot is not encrypted to any of the given identities"),
        DecryptError::UnknownFormat => invalid("the snapshot is encrypted with an unknown version of age"),
        _ => invalid("the encrypted snapshot is truncated or damaged"),
    }
}

/// A recipient that also keeps the key of the file that is being encrypted.
struct KeyRecorder<'a> {
    recipient: &'a (dyn age::Recipient + Send + Sync),
    file_key: &'a OnceCell<FileKey>,
}

impl age::Recipient for KeyRecorder<'_> {
    fn wrap_file_key(&self, file_key: &FileKey) -> Result<(Vec<Stanza>, HashSet<String>), EncryptError> {
        self.file_key.get_or_init(|| copy_key(file_key));
        self.recipient.wrap_file_key(file_key)
    }
}

/// The key of one file, as an identity.
struct KnownKey(FileKey);

impl age::Identity for KnownKey {
    fn unwrap_stanza(&self, _: &Stanza) -> Option<Result<FileKey, DecryptError>> {
        Some(Ok(copy_key(&self.0)))
    }
}

fn copy_key(key: &FileKey) -> FileKey {
    FileKey::init_with_mut(|copy| *copy = *key.expose_secret())
}

#[expect(deprecated, reason = "X25519 is the default of age-keygen, and all that Debian's age can open")]
fn parse_recipient(text: &str) -> Result<SharedRecipient, &'static str> {
    if let Ok(recipient) = text.parse::<x25519::Recipient>() {
        return Ok(Arc::new(recipient));
    }
    if let Ok(recipient) = text.parse::<pq::Recipient>() {
        return Ok(Arc::new(recipient));
    }
    Err(match text {
        "" => "is empty",
        _ if text.starts_with("AGE-SECRET-KEY-") => "is a private key; `age-keygen -y FILE` prints its public key",
        _ if text.starts_with("ssh-") => "is an SSH key, which is not supported; create a key with age-keygen",
        _ => "is not a valid age public key (age1…)",
    })
}

fn parse_identity(text: &str) -> Result<BoxedIdentity, &'static str> {
    if let Ok(identity) = text.parse::<x25519::Identity>() {
        return Ok(Box::new(identity));
    }
    if let Ok(identity) = text.parse::<pq::Identity>() {
        return Ok(Box::new(identity));
    }
    Err(match text.starts_with("age1") {
        true => "is a public key; the private key starts with AGE-SECRET-KEY-",
        false => "is not a valid age private key (AGE-SECRET-KEY-…)",
    })
}

/// Reads a file with one key per line. Blank lines are skipped, and `#` starts a comment.
fn read_key_file<T>(kind: &str, path: &Path, parse: fn(&str) -> Result<T, &'static str>) -> io::Result<Vec<T>> {
    let in_file = |problem: String| invalid(format!("{kind} file {}: {problem}", path.display()));
    let text = File::open(path).and_then(|file| fairlead_proto::text::read(file, MAX_KEY_FILE_BYTES));
    let text = text.map_err(|error| in_file(error.to_string()))?;
    let mut keys = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let key = line.split('#').next().unwrap_or_default().trim();
        if !key.is_empty() {
            keys.push(parse(key).map_err(|problem| in_file(format!("line {number} {problem}")))?);
        }
    }
    if keys.is_empty() { Err(in_file("contains no keys".to_owned())) } else { Ok(keys) }
}

fn invalid(message: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a new public key and its private key.
    #[expect(deprecated, reason = "X25519 keys are supported")]
    fn key_pair() -> (String, String) {
        let identity = x25519::Identity::generate();
        (identity.to_public().to_string(), identity.to_string().expose_secret().to_owned())
    }

    fn decrypt(identities: &Identities, path: &Path) -> Result<Vec<u8>, String> {
        let mut bytes = Vec::new();
        let read = identities.open(path).and_then(|mut reader| reader.read_to_end(&mut bytes));
        read.map(|_| bytes).map_err(|error| error.to_string())
    }

    #[test]
    fn only_recipients_and_the_writer_open_a_complete_file() {
        let dir = tempfile::tempdir().unwrap();
        let (path, key_file) = (dir.path().join("backup"), dir.path().join("key"));
        let identities = |private_key: &str| {
            std::fs::write(&key_file, private_key).unwrap();
            Identities::load(std::slice::from_ref(&key_file)).unwrap()
        };
        let (first, second) = (key_pair(), key_pair());
        let recipients = Recipients::load(&[first.0, second.0], &[]).unwrap().unwrap();
        let (mut writer, own) = recipients.encrypt(File::create(&path).unwrap()).unwrap();
        let content = vec![7; 64 * 1024 + 10];
        writer.write_all(&content).unwrap();
        writer.finish().unwrap();
        for identities in [&own, &identities(&first.1), &identities(&second.1)] {
            assert_eq!(decrypt(identities, &path).unwrap(), content);
        }
        assert!(decrypt(&Identities::default(), &path).unwrap_err().contains("pass --identity"));
        assert!(decrypt(&identities(&key_pair().1), &path).unwrap_err().contains("not encrypted to any"));
        let bytes = std::fs::read(&path).unwrap();
        // The last chunk is 10 bytes and a tag of 16.
        for length in [25, 100, bytes.len() / 2, bytes.len() - 26, bytes.len() - 1] {
            std::fs::write(&path, &bytes[..length]).unwrap();
            let error = decrypt(&own, &path).unwrap_err();
            assert!(error.contains("truncated or damaged"), "{length}: {error}");
        }
    }

    #[test]
    fn key_files_may_come_from_any_editor() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("keys");
        let (first, second) = (key_pair().0, key_pair().0);
        let text = format!("\u{feff}# operators\r\n\r\n  {first}\t\r\n{second} # offline");
        for bytes in [text.as_bytes().to_vec(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            std::fs::write(&path, bytes).unwrap();
            assert_eq!(Recipients::load(&[], std::slice::from_ref(&path)).unwrap().unwrap().0.len(), 2);
        }
    }

    #[test]
    fn errors_name_the_problem_but_not_the_key() {
        let dir = tempfile::tempdir().unwrap();
        let files = [dir.path().join("keys")];
        let (public_key, private_key) = key_pair();
        let post_quantum = pq::Identity::generate().to_public().to_string();
        for (text, expected) in [
            ("# nobody".to_owned(), "contains no keys"),
            (format!("{public_key}\n{private_key}"), "line 2 is a private key"),
            (format!("{public_key}x"), "line 1 is not a valid age public key"),
            ("ssh-ed25519 AAAA".to_owned(), "SSH key"),
            (format!("{public_key}\n{post_quantum}"), "cannot be combined"),
        ] {
            std::fs::write(&files[0], text).unwrap();
            let error = Recipients::load(&[], &files).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains(&private_key), "{error}");
        }
        assert!(Identities::load(&files).err().unwrap().to_string().contains("line 1 is a public key"));
        assert_eq!(Recipients::load(&[String::new()], &[]).unwrap_err().to_string(), "recipient 1 is empty");
        assert!(Recipients::load(&[], &[]).unwrap().is_none());
    }
}
