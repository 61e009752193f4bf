//! Encryption at rest: AES-256-GCM for records of the log and for whole files.
//!
//! Each record and each file has a key of its own, derived from the node's [`Key`] and a salt of
//! 192 random bits. No nonce depends on stored state, so none repeats after a crash, a truncation
//! or a restored disk. Format: docs/internals/formats/encryption.md.

mod stream;
#[cfg(test)]
mod tests;

use std::{fmt, io};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom as _, SystemRandom};

pub use stream::{
    CHUNK_LEN, HEADER_LEN, Reader, Writer, chunk_offset, encrypted_len, file_key, plaintext,
};

const SALT_LEN: usize = 24;
const TAG_LEN: usize = 16;
/// How many bytes encryption adds to a record.
pub const RECORD_OVERHEAD: usize = SALT_LEN + TAG_LEN;

/// Names a key in files and messages. It is no secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KeyId(pub [u8; 8]);

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}

/// One key of the key file.
#[derive(Clone, Copy)]
pub struct Key([u8; 32]);

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id())
    }
}

impl Key {
    /// Derives a key from its line in the key file: HKDF-Extract of RFC 5869.
    #[must_use]
    pub fn of(line: &str) -> Key {
        Key(mac(b"litefs encryption at rest 1", &[line.as_bytes()]))
    }

    /// Returns the name of the key.
    #[must_use]
    pub fn id(&self) -> KeyId {
        KeyId(self.expand(b"id", b""))
    }

    /// Encrypts a record. `context` is authenticated with it, and not stored.
    ///
    /// # Errors
    /// The kernel gives no random bytes.
    pub fn encrypt(&self, context: &[u8], plain: &[u8]) -> io::Result<Vec<u8>> {
        let salt = new_salt()?;
        let mut out = Vec::with_capacity(plain.len() + RECORD_OVERHEAD);
        out.extend_from_slice(&salt);
        out.extend_from_slice(plain);
        let tag = self
            .cipher(b"record", &salt)
            .seal_in_place_separate_tag(nonce(0), Aad::from(context), &mut out[SALT_LEN..])
            .map_err(|_| io::Error::other("the record is too long to encrypt"))?;
        out.extend_from_slice(tag.as_ref());
        Ok(out)
    }

    /// Decrypts a record; `None` if the key, the context or a byte differs.
    #[must_use]
    pub fn decrypt(&self, context: &[u8], stored: &[u8]) -> Option<Vec<u8>> {
        let (salt, rest) = stored.split_at_checked(SALT_LEN)?;
        let mut out = rest.to_vec();
        let cipher = self.cipher(b"record", salt);
        cipher
            .open_in_place(nonce(0), Aad::from(context), &mut out)
            .ok()?;
        out.truncate(rest.len() - TAG_LEN);
        Some(out)
    }

    /// HKDF-Expand, for one block at most.
    fn expand<const N: usize>(&self, purpose: &[u8], salt: &[u8]) -> [u8; N] {
        mac(&self.0, &[purpose, salt, &[1]])
    }

    fn cipher(&self, purpose: &[u8], salt: &[u8]) -> LessSafeKey {
        let key = UnboundKey::new(&AES_256_GCM, &self.expand::<32>(purpose, salt));
        LessSafeKey::new(key.unwrap_or_else(|_| unreachable!("AES-256 takes 32 bytes")))
    }
}

fn mac<const N: usize>(key: &[u8], parts: &[&[u8]]) -> [u8; N] {
    let mut mac = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key));
    parts.iter().for_each(|part| mac.update(part));
    let tag = mac.sign();
    std::array::from_fn(|i| tag.as_ref()[i])
}

/// Asks the kernel each time: a generator in the process would repeat in a cloned machine.
fn new_salt() -> io::Result<[u8; SALT_LEN]> {
    let mut salt = [0; SALT_LEN];
    let filled = SystemRandom::new().fill(&mut salt);
    filled.map_err(|_| io::Error::other("the kernel gives no random bytes"))?;
    Ok(salt)
}

fn nonce(chunk_index: u64) -> Nonce {
    let mut bytes = [0; NONCE_LEN];
    bytes[4..].copy_from_slice(&chunk_index.to_be_bytes());
    Nonce::assume_unique_for_key(bytes)
}
