//! Authenticated encryption of whole objects, with AES-256-GCM-SIV in the STREAM construction.
//!
//! ```text
//!   magic (8) | key id (8) | salt (24) | checksum (8) | chunk | tag (16) | ... | last chunk | tag (16)
//! ```
//!
//! Every chunk holds 64 KiB, except the last, which is shorter and may be empty. A chunk's nonce is its
//! position and whether it is the last, so chunks cannot be reordered, dropped or appended. Each object has
//! its own AES key, which BLAKE3 derives from the [`BackupKey`], the header and the object's file name. The
//! directories are left out, so that a backup can be moved and a retry can upload the same files again. The
//! header's checksum needs no key, and only serves to tell a damaged key id from a missing key.
//!
//! Encryption is deterministic, because another replica must be able to resume an upload with identical
//! bytes. The salt is therefore a keyed hash: of the content for an object in memory, and of the dump's
//! identity for a dump file. If two replicas ever wrote different files under one salt, GCM-SIV would reveal
//! only which chunks are equal, and the digest in the manifest would reject a mixture of the two.

use std::fmt;
use std::io::{self, Cursor, Read, Write};

use bytes::Bytes;
use flotilla_dump::{Cipher, FileSummary};

use crate::error::ObjstoreError;
use crate::upload::run_blocking;

/// The variable that holds the comma-separated encryption keys, of 64 hexadecimal digits each. New backups
/// use the first, and any of them can decrypt.
pub const BACKUP_KEY_VAR: &str = "FLOTILLA_BACKUP_KEY";

const MAGIC: [u8; 8] = *b"FLOTENC1";
const KEY_ID_BYTES: usize = 8;
const SALT_BYTES: usize = 24;
const CHECKSUM_BYTES: usize = 8;
pub(crate) const HEADER_BYTES: usize = MAGIC.len() + KEY_ID_BYTES + SALT_BYTES + CHECKSUM_BYTES;
const CHUNK_BYTES: usize = Cipher::CHUNK_BYTES;
const TAG_BYTES: usize = Cipher::TAG_BYTES;

/// A 256-bit master key. `Debug` prints only its id.
#[derive(Clone)]
pub struct BackupKey([u8; 32]);

impl BackupKey {
    /// Returns 16 hexadecimal digits that identify the key without revealing it.
    pub fn id(&self) -> String {
        hex::encode(self.id_bytes())
    }

    fn id_bytes(&self) -> Vec<u8> {
        self.derive("flotilla backup 1 key id", &[])[..KEY_ID_BYTES].to_vec()
    }

    /// Returns the cipher of the object `name`, which begins with `header`.
    fn cipher(&self, header: &[u8], name: &str) -> Box<Cipher> {
        let file_name = name.rsplit('/').next().unwrap_or(name);
        Cipher::new(self.derive("flotilla backup 1 object key", &[header, file_name.as_bytes()]), header)
    }

    /// Hashes `parts` with a key for `purpose`. Only the last part may vary in length.
    fn derive(&self, purpose: &str, parts: &[&[u8]]) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_keyed(&blake3::derive_key(purpose, &self.0));
        for part in parts {
            hasher.update(part);
        }
        hasher.finalize().into()
    }
}

impl fmt::Debug for BackupKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BackupKey({})", self.id())
    }
}

/// The keys of [`BACKUP_KEY_VAR`]. An empty keyring reads and writes only plaintext. No other does.
#[derive(Clone, Debug, Default)]
pub struct Keyring {
    keys: Vec<BackupKey>,
    write_key_id: String,
}

impl Keyring {
    /// Parses the value of [`BACKUP_KEY_VAR`]. An empty value is an error, so that a script which failed to
    /// fetch the key does not turn encryption off.
    pub(crate) fn parse(list: &str) -> Result<Self, ObjstoreError> {
        let mut keys = Vec::new();
        for text in list.split(',') {
            let mut key = [0; 32];
            hex::decode_to_slice(text.trim(), &mut key).map_err(|_| {
                ObjstoreError::Credentials(format!(
                    "key {} of {BACKUP_KEY_VAR} is not 64 hexadecimal digits; create one with `openssl rand \
                     -hex 32`",
                    keys.len() + 1
                ))
            })?;
            keys.push(BackupKey(key));
        }
        let write_key_id = keys[0].id();
        Ok(Self { keys, write_key_id })
    }

    /// Returns the id of the key that encrypts, which is empty for plaintext.
    pub fn write_key_id(&self) -> &str {
        &self.write_key_id
    }

    /// Returns a keyring that encrypts with the key `id` instead of the first. An empty id means plaintext.
    pub fn with_write_key(&self, id: &str) -> Self {
        Self { keys: self.keys.clone(), write_key_id: id.to_owned() }
    }

    /// Returns the key that encrypts, or `None` for plaintext.
    ///
    /// # Errors
    /// Returns [`ObjstoreError::Key`] if [`Self::with_write_key`] named a key that is not in the keyring, or
    /// asked for plaintext although there are keys.
    pub fn write_key(&self) -> Result<Option<&BackupKey>, ObjstoreError> {
        match self.write_key_id.as_str() {
            "" if self.keys.is_empty() => Ok(None),
            "" => Err(ObjstoreError::Key(format!(
                "{BACKUP_KEY_VAR} is set, but the backup or its schedule was created without it; set it on \
                 every node, then start a new backup or schedule"
            ))),
            id => self.find(id, "the backup").map(Some),
        }
    }

    fn find(&self, id: &str, subject: &str) -> Result<&BackupKey, ObjstoreError> {
        self.keys.iter().find(|key| key.id() == id).ok_or_else(|| {
            let ids: Vec<String> = self.keys.iter().map(BackupKey::id).collect();
            let found = match ids.is_empty() {
                true => "is not set".to_owned(),
                false => format!("has only {}", ids.join(", ")),
            };
            ObjstoreError::Key(format!(
                "{subject} is encrypted with key {id}, but {BACKUP_KEY_VAR} {found}; add that key to the \
                 environment or the credentials file"
            ))
        })
    }

    /// Returns the size in bytes of the object that stores `length` bytes of content.
    pub fn stored_length(&self, length: u64) -> u64 {
        let tags = (length / CHUNK_BYTES as u64 + 1) * TAG_BYTES as u64;
        if self.keys.is_empty() { length } else { length.saturating_add(HEADER_BYTES as u64 + tags) }
    }

    /// Returns the bytes to store for the object `name`.
    pub(crate) async fn encrypt(&self, name: &str, content: Bytes) -> Result<Bytes, ObjstoreError> {
        let Some(key) = self.write_key()?.cloned() else { return Ok(content) };
        let out = Vec::with_capacity(self.stored_length(content.len() as u64) as usize);
        convert(name, move |name| {
            let mut writer = EncryptingWriter::new(out, Some(&key), name, &content)?;
            writer.write_all(&content)?;
            writer.write_chunk()?;
            Ok(writer.out)
        })
        .await
    }

    /// Returns the content of the object `name`.
    pub(crate) async fn decrypt(&self, name: &str, stored: Bytes) -> Result<Bytes, ObjstoreError> {
        if !stored.starts_with(&MAGIC) {
            if self.keys.is_empty() {
                return Ok(stored);
            }
            // A reader of an unencrypted backup meets one of its JSON objects first.
            if !stored.starts_with(b"{") || str::from_utf8(&stored).is_err() {
                return Err(ObjstoreError::NotAuthentic { key: name.to_owned(), offset: 0 });
            }
        }
        let keys = self.clone();
        convert(name, move |name| {
            let mut content = Vec::with_capacity(stored.len());
            DecryptingReader::new(&stored[..], &keys, name)?.read_to_end(&mut content)?;
            Ok(content)
        })
        .await
    }
}

/// Runs the encryption or decryption of the object `name` without blocking the runtime.
async fn convert(
    name: &str,
    work: impl FnOnce(&str) -> io::Result<Vec<u8>> + Send + 'static,
) -> Result<Bytes, ObjstoreError> {
    let owned_name = name.to_owned();
    let converted = run_blocking(move || work(&owned_name)).await.ok_or(ObjstoreError::Cancelled)?;
    converted.map(Bytes::from).map_err(|source| ObjstoreError::from_io(name, source))
}

/// Replaces the length and the digest in `summary` with those of the stored bytes.
fn stored_summary(cipher: Option<&Cipher>, summary: FileSummary) -> FileSummary {
    match cipher {
        Some(cipher) => cipher.stored_summary(summary),
        None => summary,
    }
}

/// Encrypts a dump file while it is written. Without a key, it passes the bytes through.
pub struct EncryptingWriter<W> {
    out: W,
    cipher: Option<Box<Cipher>>,
    chunk: Vec<u8>,
}

impl<W: Write> EncryptingWriter<W> {
    /// Starts the object `name`. `identity` must differ between objects that have the same file name and
    /// different content.
    ///
    /// # Errors
    /// Fails if the header cannot be written to `out`.
    pub fn new(mut out: W, key: Option<&BackupKey>, name: &str, identity: &[u8]) -> io::Result<Self> {
        let Some(key) = key else { return Ok(Self { out, cipher: None, chunk: Vec::new() }) };
        let salt = key.derive("flotilla backup 1 salt", &[identity]);
        let header = with_checksum(&[&MAGIC[..], &key.id_bytes()[..], &salt[..SALT_BYTES]].concat());
        out.write_all(&header)?;
        let chunk = Vec::with_capacity(CHUNK_BYTES + TAG_BYTES);
        Ok(Self { out, cipher: Some(key.cipher(&header, name)), chunk })
    }

    /// Writes the last chunk. Returns the output, and `summary` with the stored length and digest.
    ///
    /// # Errors
    /// Fails if the output cannot be written.
    pub fn finish(mut self, summary: FileSummary) -> io::Result<(W, FileSummary)> {
        self.write_chunk()?;
        Ok((self.out, stored_summary(self.cipher.as_deref(), summary)))
    }

    /// Writes the buffered bytes. If they do not fill a chunk, this ends the object.
    fn write_chunk(&mut self) -> io::Result<()> {
        let Some(cipher) = &mut self.cipher else { return Ok(()) };
        cipher.encrypt(&mut self.chunk).map_err(|_| io::Error::from(io::ErrorKind::FileTooLarge))?;
        self.out.write_all(&self.chunk)?;
        self.chunk.clear();
        Ok(())
    }
}

impl<W: Write> Write for EncryptingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.cipher.is_none() {
            return self.out.write(bytes);
        }
        let count = bytes.len().min(CHUNK_BYTES.saturating_sub(self.chunk.len()));
        self.chunk.extend_from_slice(&bytes[..count]);
        if self.chunk.len() == CHUNK_BYTES {
            self.write_chunk()?;
        }
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Reads the content of an object, and authenticates each chunk before it returns any of it. Its own errors
/// wrap an [`ObjstoreError`]. It must not be used after an error.
pub(crate) struct DecryptingReader<'a, R> {
    input: R,
    name: &'a str,
    cipher: Option<Box<Cipher>>,
    pending: Cursor<Vec<u8>>,
    has_ended: bool,
}

impl<'a, R: Read> DecryptingReader<'a, R> {
    /// Reads the header of the object `name`, and finds its key.
    pub(crate) fn new(mut input: R, keys: &Keyring, name: &'a str) -> io::Result<Self> {
        let mut header = Vec::new();
        input.by_ref().take(HEADER_BYTES as u64).read_to_end(&mut header)?;
        let reader = Self { input, name, cipher: None, pending: Cursor::default(), has_ended: false };
        match header.strip_prefix(&MAGIC) {
            None if keys.keys.is_empty() => Ok(Self { pending: Cursor::new(header), ..reader }),
            None => Err(io::Error::other(ObjstoreError::Key(format!(
                "{name} is not encrypted, but {BACKUP_KEY_VAR} is set; if the backup was taken without a \
                 key, use credentials without one, and otherwise use another copy"
            )))),
            Some(_) if !is_intact(&header) => Err(not_authentic(name, 0)),
            Some(rest) => {
                let key = keys.find(&hex::encode(&rest[..KEY_ID_BYTES]), name).map_err(io::Error::other)?;
                Ok(Self { cipher: Some(key.cipher(&header, name)), ..reader })
            }
        }
    }

    /// Returns `summary` with the length and the digest of the stored bytes that were read.
    pub(crate) fn finish(self, summary: FileSummary) -> FileSummary {
        stored_summary(self.cipher.as_deref(), summary)
    }
}

impl<R: Read> Read for DecryptingReader<'_, R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.pending.read(out)?;
        if count > 0 || out.is_empty() || self.has_ended {
            return Ok(count);
        }
        let Some(cipher) = &mut self.cipher else { return self.input.read(out) };
        let mut chunk = std::mem::take(&mut self.pending).into_inner();
        chunk.clear();
        self.input.by_ref().take((CHUNK_BYTES + TAG_BYTES) as u64).read_to_end(&mut chunk)?;
        let offset = cipher.stored_length();
        cipher.decrypt(&mut chunk).map_err(|_| not_authentic(self.name, offset))?;
        self.has_ended = chunk.len() < CHUNK_BYTES;
        self.pending = Cursor::new(chunk);
        self.pending.read(out)
    }
}

fn with_checksum(fields: &[u8]) -> Vec<u8> {
    [fields, &blake3::hash(fields).as_bytes()[..CHECKSUM_BYTES]].concat()
}

fn is_intact(header: &[u8]) -> bool {
    header.get(..HEADER_BYTES - CHECKSUM_BYTES).is_some_and(|fields| with_checksum(fields) == header)
}

fn not_authentic(name: &str, offset: u64) -> io::Error {
    io::Error::other(ObjstoreError::NotAuthentic { key: name.to_owned(), offset })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "log/1.json";

    /// Returns a keyring with one key for each hexadecimal digit.
    fn keyring(digits: &str) -> Keyring {
        let keys: Vec<String> = digits.chars().map(|digit| digit.to_string().repeat(64)).collect();
        Keyring::parse(&keys.join(", ")).unwrap()
    }

    async fn encrypt(content: &[u8]) -> Bytes {
        keyring("a").encrypt(NAME, Bytes::copy_from_slice(content)).await.unwrap()
    }

    async fn rejection(stored: Vec<u8>) -> &'static str {
        let error = keyring("a").decrypt(NAME, stored.into()).await.unwrap_err();
        assert!(error.to_string().contains(NAME) && !error.is_retryable(), "{error}");
        error.code()
    }

    #[tokio::test]
    async fn lengths_around_a_chunk_boundary_round_trip_deterministically() {
        for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1] {
            let content = vec![7; length];
            let stored = encrypt(&content).await;
            assert_eq!(stored, encrypt(&content).await);
            assert_eq!(stored.len() as u64, keyring("a").stored_length(length as u64));
            assert!(!stored.windows(8).any(|window| window == [7; 8]));
            assert_eq!(keyring("a").decrypt(NAME, stored).await.unwrap(), content);
        }
    }

    #[tokio::test]
    async fn every_changed_byte_and_every_truncation_is_reported_as_damage() {
        let stored = encrypt(b"balance").await;
        for index in 0..stored.len() {
            let mut changed = stored.to_vec();
            changed[index] ^= 1;
            for damaged in [changed, stored[..index].to_vec(), vec![0; index]] {
                assert_eq!(rejection(damaged).await, "dump_damaged", "byte {index}");
            }
        }
    }

    #[tokio::test]
    async fn chunks_cannot_be_dropped_reordered_or_taken_from_another_object() {
        let stored = encrypt(&vec![1; 2 * CHUNK_BYTES]).await;
        let other = encrypt(&vec![2; 2 * CHUNK_BYTES]).await;
        let (header, body) = stored.split_at(HEADER_BYTES);
        let chunks: Vec<&[u8]> = body.chunks(CHUNK_BYTES + TAG_BYTES).collect();
        let foreign = &other[HEADER_BYTES..][..CHUNK_BYTES + TAG_BYTES];
        for forged in [
            [header, chunks[0], chunks[1]].concat(),
            [header, chunks[0], chunks[2]].concat(),
            [header, chunks[1], chunks[0], chunks[2]].concat(),
            [header, foreign, chunks[1], chunks[2]].concat(),
            [header, body, chunks[2]].concat(),
        ] {
            assert_eq!(rejection(forged).await, "dump_damaged");
        }
    }

    #[tokio::test]
    async fn object_can_be_moved_but_not_renamed() {
        let stored = encrypt(b"balance").await;
        keyring("a").decrypt("copy/1.json", stored.clone()).await.unwrap();
        assert!(keyring("a").decrypt("log/2.json", stored).await.unwrap_err().is_corruption());
    }

    #[tokio::test]
    async fn any_listed_key_decrypts_and_a_missing_one_is_named() {
        let stored = encrypt(b"balance").await;
        keyring("ba").decrypt(NAME, stored.clone()).await.unwrap();
        for keys in [keyring("b"), Keyring::default()] {
            let error = keys.decrypt(NAME, stored.clone()).await.unwrap_err();
            assert!(error.to_string().contains(keyring("a").write_key_id()), "{error}");
            assert!(!error.is_corruption());
        }
        assert_eq!(rejection(b"{}".to_vec()).await, "encryption_key");
    }

    #[tokio::test]
    async fn writer_uses_the_recorded_key_or_fails() {
        let id = keyring("a").write_key_id;
        let stored = keyring("ba").with_write_key(&id).encrypt(NAME, Bytes::new()).await.unwrap();
        assert_eq!(stored, encrypt(b"").await);
        for (keys, id) in [(Keyring::default(), &*id), (keyring("b"), &*id), (keyring("a"), "")] {
            let error = keys.with_write_key(id).encrypt(NAME, Bytes::new()).await.unwrap_err();
            assert_eq!(error.code(), "encryption_key");
        }
    }

    #[test]
    fn keys_are_validated_and_never_printed() {
        for list in [String::new(), "aaaaaaaa".to_owned(), "a".repeat(64) + ","] {
            let error = Keyring::parse(&list).unwrap_err().to_string();
            assert!(error.contains(BACKUP_KEY_VAR) && !error.contains("aaaaaaaa"), "{error}");
        }
        let key = &keyring("a").keys[0];
        assert_eq!(format!("{key:?}"), format!("BackupKey({})", key.id()));
    }
}
