//! The cipher of an encrypted object: AES-256-GCM-SIV in the STREAM construction.
//!
//! `flotilla-objstore` derives the keys and defines the object's header. The cipher is here because its code
//! is generic, and so is compiled where it is used, and that crate is not optimised.

use aead_stream::{NewStream, StreamBE32, StreamPrimitive};
use aes_gcm_siv::{Aes256GcmSiv, KeyInit};

use super::digest::FileHasher;
use super::writer::FileSummary;

/// A chunk fails authentication, or the object has too many chunks.
#[derive(Debug, thiserror::Error)]
#[error("the chunk cannot be encrypted or decrypted")]
pub struct CipherError;

/// The cipher of one object, with the length and the digest of the stored bytes so far.
pub struct Cipher {
    stream: StreamBE32<Aes256GcmSiv>,
    position: u32,
    length: u64,
    hasher: FileHasher,
}

impl Cipher {
    /// The content of a chunk in bytes. The last chunk is shorter, and may be empty.
    pub const CHUNK_BYTES: usize = 64 << 10;
    /// The size of the authentication tag that follows each chunk.
    pub const TAG_BYTES: usize = 16;

    /// Starts an object that begins with `header`. No other object may have the same `key`, because the
    /// nonces have no prefix.
    pub fn new(key: [u8; 32], header: &[u8]) -> Box<Self> {
        let stream = StreamBE32::from_aead(Aes256GcmSiv::new(&key.into()), &Default::default());
        let mut cipher = Box::new(Self { stream, position: 0, length: 0, hasher: FileHasher::default() });
        cipher.record(header);
        cipher
    }

    /// Encrypts the next chunk in place, and appends its tag.
    ///
    /// # Errors
    /// Fails if the object has too many chunks.
    pub fn encrypt(&mut self, chunk: &mut Vec<u8>) -> Result<(), CipherError> {
        let is_last = chunk.len() < Self::CHUNK_BYTES;
        self.stream.encrypt_in_place(self.position, is_last, &[], chunk).map_err(|_| CipherError)?;
        self.record(chunk);
        self.advance()
    }

    /// Decrypts the next chunk in place, and removes its tag.
    ///
    /// # Errors
    /// Fails if the chunk is not the one that was written at this position.
    pub fn decrypt(&mut self, chunk: &mut Vec<u8>) -> Result<(), CipherError> {
        let is_last = chunk.len() < Self::CHUNK_BYTES + Self::TAG_BYTES;
        self.record(chunk);
        self.stream.decrypt_in_place(self.position, is_last, &[], chunk).map_err(|_| CipherError)?;
        self.advance()
    }

    /// Returns the number of stored bytes so far.
    pub fn stored_length(&self) -> u64 {
        self.length
    }

    /// Replaces the length and the digest in `summary` with those of the stored bytes.
    pub fn stored_summary(&self, summary: FileSummary) -> FileSummary {
        FileSummary { length: self.length, blake3: self.hasher.digest(), ..summary }
    }

    fn record(&mut self, stored: &[u8]) {
        self.length += stored.len() as u64;
        self.hasher.update(stored);
    }

    fn advance(&mut self) -> Result<(), CipherError> {
        self.position = self.position.checked_add(1).ok_or(CipherError)?;
        Ok(())
    }
}
